"""Model files of peft models, which refer to their base checkpoint instead of repeating its tensors."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING

import msgspec

from ripieno.trainers.errors import DataInvalid

if TYPE_CHECKING:
    from torch import Tensor

    from ripieno.trainers.tensors.safetensors_encoding import Tensors


class BaseReference(msgspec.Struct, frozen=True):
    """The tensors that a model file omits.

    Attributes:
        locations: Where to look for the base checkpoint: folders, or `hf:OWNER/NAME`.
        tensors: For each omitted tensor, its name in the checkpoint and its dtype in the model.
        sha256: The fingerprint of the omitted tensors.
    """

    locations: tuple[str, ...]
    tensors: dict[str, tuple[str, str]]
    sha256: str

    def verify(self, file: Path, tensors: Tensors) -> dict[str, Tensor]:
        """Return the omitted tensors among `tensors`. Raises DataInvalid if they are not those of the training."""
        from ripieno.trainers.tensors.safetensors_encoding import fingerprint  # imports torch

        omitted = {name: tensors[name] for name in self.tensors if name in tensors}
        if fingerprint(omitted) != self.sha256:
            problem = (
                f"the adapter was trained on different base weights than {self.locations[0]} now contains; restore "
                "the original base model"
            )
            raise DataInvalid(str(file), problem)
        return omitted

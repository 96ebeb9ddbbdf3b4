"""Reader of weight signatures: patches that can be added to any base of the same architecture."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path

from torch import Tensor

from ripieno.trainers.merging.errors import SourceInvalid
from ripieno.trainers.merging.source_model_interface import Header, Source
from ripieno.trainers.tensors.float64_downcasting import round_to_dtype

SIGNATURE = "signature.safetensors"
"""File written by `write_signature`: deltas keyed by the names of the tensors they are added to."""


class SignatureSource:
    """A base model with a signature added, rounded once.

    Raises:
        SourceInvalid: The signature has a tensor that the base lacks.
    """

    def __init__(self, base: Source, signature: Source) -> None:
        self.base, self._signature = base, signature
        for name, header in signature.headers.items():
            base_header = base.headers.get(name)
            if base_header is None or base_header.shape != header.shape:
                problem = "is missing" if base_header is None else f"has shape {list(base_header.shape)}"
                message = f"tensor {name!r} of shape {list(header.shape)} {problem} in {base.name!r}"
                raise SourceInvalid(
                    signature.name,
                    "the weight signature (a stored difference between two models) is for a different architecture: "
                    f"{message}. Set `base` to a model with the signature's architecture",
                )

    @property
    def name(self) -> str:
        return self._signature.name

    @property
    def headers(self) -> Mapping[str, Header]:
        return self.base.headers

    @property
    def files(self) -> tuple[Path, ...]:
        return (*self._signature.files, *self.base.files)

    def tensor(self, name: str) -> Tensor:
        base_tensor = self.base.tensor(name)
        if name not in self._signature.headers:
            return base_tensor
        return round_to_dtype(self._signature.tensor(name).double().add_(base_tensor), base_tensor.dtype)

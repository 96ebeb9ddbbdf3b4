"""The gradients that a script has not cleared before a step, as when it steps its optimizer only every tenth time."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import torch
from torch import Tensor
from torch.optim import Optimizer

from ripieno.orchestrator.scripts.audit.value_digests import is_dense
from ripieno.orchestrator.scripts.checkpoint_interfaces import Peers, TrainingState
from ripieno.trainers.tensors.checksums import sum_bits


class SummedGradients:
    """Ranks with equal gradients share a file. All ranks create theirs together.

    Attributes:
        file: The name of this rank's, or "" if it has no gradient.
    """

    def __init__(self, state: TrainingState, peers: Peers, rank: int) -> None:
        parameters = enumerate(_list_parameters(state))
        self._gradients = {number: _get_local(item.grad) for number, item in parameters if item.grad is not None}
        sums = {number: int(sum_bits([item])) if is_dense(item) else rank for number, item in self._gradients.items()}
        writer = min(other for other, theirs in peers.gather(sums).items() if theirs == sums)
        self.file = f"gradients-{writer}.pt" if self._gradients else ""
        self._is_writer = writer == rank

    def write(self, folder: Path) -> None:
        if self.file and self._is_writer:
            with (folder / self.file).open("wb") as file:
                torch.save(self._gradients, file)


def load_gradients(state: TrainingState, file: Path, *, is_resized: bool) -> None:
    """Undo `SummedGradients.write`. Shards are left out if they are of another number of ranks."""
    gradients = torch.load(file, map_location="cpu", weights_only=True)
    for number, parameter in enumerate(_list_parameters(state)):
        is_sharded = hasattr(parameter, "to_local")
        if number not in gradients or (is_sharded and is_resized):
            parameter.grad = None
        elif is_sharded:
            parameter.grad = torch.zeros_like(parameter)
            _get_local(parameter.grad).copy_(gradients[number])
        else:
            parameter.grad = gradients[number].to(parameter.device)


def _list_parameters(state: TrainingState) -> list[Tensor]:
    """A framework saves only between updates, and clears the gradients itself."""
    optimizers = [] if state.is_framework else [item for item in state.list_objects() if isinstance(item, Optimizer)]
    groups = (group for optimizer in optimizers for group in optimizer.param_groups)
    return list({id(parameter): parameter for group in groups for parameter in group["params"]}.values())


def _get_local(tensor: Any) -> Tensor:
    local: Tensor = tensor.to_local() if hasattr(tensor, "to_local") else tensor
    return local.detach()

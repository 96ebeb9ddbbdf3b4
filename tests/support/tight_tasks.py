"""Tasks whose device holds only a few samples at a time. The limit is injected, so they run on a CPU."""

from __future__ import annotations

import os
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils.data import TensorDataset

from ripieno import Split, Task

HOLDS = "TIGHT_HOLDS"
"""Environment variable: the samples that fit into a pass. Without it, all do."""

WHEN = "TIGHT_WHEN"
"""Environment variable: `backward` fails there instead of in forward, and `rank 1` only in that rank of a gang. With
`late`, only passes with the sample `LONG` fail."""

SAMPLES, LONG = 96, 70


class Tight(Task):
    """A classifier that runs out of memory at its last layer, after dropout and BatchNorm have changed their state."""

    def model(self, width: int = 8, dropout: float = 0.0, norm: bool = False) -> nn.Module:
        return _Network(width, dropout, norm)

    def data(self, split: Split) -> TensorDataset:
        inputs = torch.randn(SAMPLES, 4, generator=torch.Generator().manual_seed(list(Split).index(split)))
        inputs[:, 3] = (torch.arange(SAMPLES) == LONG) * (split is Split.TRAIN)
        return TensorDataset(inputs, inputs[:, :3].argmax(1))


CLASS_WEIGHTS = torch.tensor([1.0, 7.0, 30.0])


class ClassWeights(Tight):
    """Its loss divides by the sum of a batch's class weights."""

    def loss(self, model: nn.Module, batch: Any) -> Tensor:
        return self.compute(model(batch[0]), batch[1])

    def compute(self, scores: Tensor, targets: Tensor) -> Tensor:
        return nn.functional.cross_entropy(scores, targets, weight=CLASS_WEIGHTS)


class Counting(Tight):
    """Its loss depends on the number of passes, which no weight records."""

    def loss(self, model: Any, batch: Any) -> Any:
        model.passes = getattr(model, "passes", 0) + 1
        return super().loss(model, batch) * model.passes


class _Network(nn.Module):
    def __init__(self, width: int, dropout: float, norm: bool) -> None:
        super().__init__()
        middle = nn.BatchNorm1d(width) if norm else nn.Identity()
        self.body = nn.Sequential(nn.Linear(4, width), middle, nn.Tanh(), nn.Dropout(dropout), nn.Linear(width, width))
        self.head = nn.Linear(width, 3)

    def forward(self, inputs: Tensor) -> Tensor:
        hidden, when = self.body(inputs), os.environ.get(WHEN, "")
        is_affected = "late" not in when or bool(inputs[:, 3].any())
        is_affected &= "rank 1" not in when or (
            torch.distributed.is_initialized() and torch.distributed.get_rank() == 1
        )
        if is_affected and len(inputs) > int(os.environ.get(HOLDS, len(inputs))):
            if "backward" not in when:
                _run_out()
            elif hidden.requires_grad:
                hidden.register_hook(_run_out)
        outputs: Tensor = self.head(hidden)
        return outputs


def _run_out(*_: Any) -> None:
    raise torch.OutOfMemoryError("CUDA out of memory. Tried to allocate 2 GiB")

"""Tasks that override `Task.start`."""

from __future__ import annotations

from collections.abc import Mapping

import torch
from torch import Tensor, nn

from tests.support.invalid_tasks import Good


class NewHead(Good):
    """Loads all layers but the last."""

    def start(self, model: nn.Module, given: dict[str, Tensor]) -> Mapping[str, Tensor]:
        return {name: tensor for name, tensor in given.items() if not name.startswith("2.")}


class Sliced(Good):
    """Loads evenly spaced slices of a larger model, along every dimension."""

    def start(self, model: nn.Module, given: dict[str, Tensor]) -> Mapping[str, Tensor]:
        for name, own in model.state_dict().items():
            for dimension, size in enumerate(own.shape):
                rows = torch.linspace(0, given[name].shape[dimension] - 1, size).round().long()
                given[name] = given[name].index_select(dimension, rows)
        return given


class UnknownTensor(Good):
    """Returns a tensor that its model does not have."""

    def start(self, model: nn.Module, given: dict[str, Tensor]) -> Mapping[str, Tensor]:
        return {"encoder.weight": given["0.weight"]}

"""The part of an ensemble that tasks need in order to evaluate and export one."""

from __future__ import annotations

from torch import Tensor, nn


class EnsembleBase(nn.Module):
    """A module that combines the outputs of its `members` with the buffer `weights`."""

    members: nn.ModuleList
    weights: Tensor

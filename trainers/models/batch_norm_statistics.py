"""Re-estimation of BatchNorm's running statistics for weights that were combined, not trained."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any

import torch
from torch import nn
from torch.nn.modules.batchnorm import _BatchNorm

from ripieno.trainers.tasks.task_base_class import Task


def find_batch_norms(module: nn.Module) -> list[_BatchNorm]:
    """Return the BatchNorm layers that track running statistics."""
    layers = (layer for layer in module.modules() if isinstance(layer, _BatchNorm))
    return [layer for layer in layers if layer.track_running_stats and layer.running_mean is not None]


def update_batch_norm(
    module: nn.Module, task: Task, batches: Iterable[Any], layers: Sequence[_BatchNorm] | None = None
) -> None:
    """Set the running means and variances of these layers, or of all, to their averages over the batches.

    Runs the task's loss with all other layers in eval mode, and leaves the module in eval mode.

    Source: Izmailov et al. 2018, arXiv:1803.05407.
    """
    layers = find_batch_norms(module) if layers is None else layers
    momenta = [layer.momentum for layer in layers]
    module.eval()
    for layer in layers:
        layer.reset_running_stats()
        layer.momentum = None  # cumulative average over all batches
        layer.train()
    try:
        with torch.no_grad():
            for batch in batches:
                task.loss(module, batch)
    finally:  # the work may be repeated with smaller batches
        for layer, momentum in zip(layers, momenta, strict=True):
            layer.momentum = momentum
    module.eval()

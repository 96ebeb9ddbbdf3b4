"""The key `watch`: norms and effective ranks of each layer's weights and updates."""

from __future__ import annotations

from collections.abc import Sequence
from math import exp, inf, nan

import torch
from torch import Tensor

from ripieno.trainers.hooks.hook_parameter_selection import select_parameters
from ripieno.trainers.model_execution_options import WatchOptions
from ripieno.trainers.tensors.device_transfer import copy_to_host
from ripieno.trainers.weights.flat_parameter_layout import Layout

START, PROGRESS = "watch.start.", "watch.progress"
"""Memory: a parameter before the first step, and the progress at the last measurement."""

POINTS = 50
"""Measurements in a run, by default."""


class LayerWatch:
    """Measures the steps that are due. Methods take the model's trainable tensors in layout order."""

    def __init__(self, options: WatchOptions, layout: Layout, memory: dict[str, Tensor]) -> None:
        self._options, self._memory = options, memory
        self._names = select_parameters(layout, options.parameters, "watch")
        self._before: dict[int, Tensor] = {}

    def before_step(self, weights: Sequence[Tensor], step: int, progress: float) -> None:
        """Copy the weights if this step is to be measured."""
        every, memory = self._options.every, self._memory
        if PROGRESS in memory and progress < 1:
            last = int(float(memory[PROGRESS]) * POINTS)
            if step % every if every else int(progress * POINTS) == last:
                return
        memory[PROGRESS] = torch.tensor(progress, dtype=torch.float64)
        for number, name in self._names.items():
            self._before[number] = weights[number].clone()
            if self._options.rank and weights[number].dim() > 1 and START + name not in memory:
                memory[START + name] = weights[number].clone(memory_format=torch.contiguous_format)

    def measure(self, weights: Sequence[Tensor], gradients: Sequence[Tensor | None]) -> dict[str, float]:
        """Return the metrics "watch/<quantity>/<parameter>", or none if the step is not due."""
        metrics = {}
        while self._before:
            number = next(iter(self._before))
            name, weight, gradient = self._names[number], weights[number], gradients[number]
            tensors = {"weight": weight, "update": weight - self._before.pop(number)}
            tensors |= {} if gradient is None else {"gradient": gradient}
            tensors |= {"change": weight - self._memory[START + name]} if START + name in self._memory else {}
            for quantity, tensor in copy_to_host(tensors).items():
                metrics[f"watch/{quantity}_norm/{name}"] = float(tensor.double().norm())
                if self._options.rank and tensor.dim() > 1 and quantity != "gradient":
                    metrics[f"watch/{quantity}_rank/{name}"] = compute_effective_rank(tensor)
        return metrics


def compute_effective_rank(tensor: Tensor) -> float:
    """Return exp of the entropy of the normalized singular values, with one row per index of the first dimension.

    It is 0 for a zero matrix, and NaN for one that is not finite.

    Source: Roy, Vetterli 2007, "The effective rank: a measure of effective dimensionality".
    """
    matrix = tensor.flatten(1).double()
    if not 0 < (norm := float(matrix.norm())) < inf:
        return nan if norm else 0.0
    matrix = (matrix if len(matrix) <= matrix.shape[1] else matrix.T) / norm
    values = torch.linalg.eigvalsh(matrix @ matrix.T).clamp_(min=0).sqrt_()  # several times faster than an SVD
    return exp(float(torch.special.entr(values / values.sum()).sum()))

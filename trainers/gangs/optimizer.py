"""What steps the parameters of a gang: the user's optimizer or, where the aggregator steps, one that stays where it is.

The latter remembers each gradient. So engines hand over gradients as they hand over memory: each rank its own part.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

import torch
from torch import Tensor, nn, optim

from trainers.gangs.training import Training
from trainers.optimizing.optimizers import keep_compiler_out, make_optimizer, own_options
from trainers.weights.layout import Layout

GRADIENT = "gradient"
"""What `Still` remembers."""


def optimizer_of(training: Training, layout: Layout, parameters: Sequence[nn.Parameter]) -> optim.Optimizer:
    """parameters: those of the layout. Raises OptimizerInvalid."""
    if training.optimizer is None:
        keep_compiler_out()
        return Still(parameters)
    own = own_options(training.optimizer, [piece.name for piece in layout.pieces])
    return make_optimizer(training.optimizer, parameters, own)


def remember_none(still: optim.Optimizer, stepped: Iterable[Tensor]) -> None:
    """As if each of these had had a gradient of zeros."""
    for tensor in stepped:
        still.state[tensor][GRADIENT] = torch.zeros_like(tensor, requires_grad=False)


class Still(optim.Optimizer):
    """A step changes nothing, and remembers the gradient; zeros, where there is none."""

    def __init__(self, parameters: Sequence[nn.Parameter]) -> None:
        super().__init__(parameters, {"lr": 0.0})  # DeepSpeed asks for one

    def step(self, closure: object = None) -> None:  # type: ignore[override]
        for group in self.param_groups:
            for parameter in group["params"]:
                gradient = parameter.grad
                kept = torch.zeros_like(parameter) if gradient is None else gradient.clone()
                self.state[parameter][GRADIENT] = kept.detach()

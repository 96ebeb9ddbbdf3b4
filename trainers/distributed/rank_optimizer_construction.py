"""A gang's optimizer: the user's, or a stand-in that records gradients when the step happens elsewhere.

The stand-in stores gradients as optimizer state, so every backend can export them as it exports that state.
"""

from __future__ import annotations

from collections.abc import Sequence

from torch import nn, optim

from ripieno.trainers.distributed.backend_config import TrainerSettings
from ripieno.trainers.optimizing.optimizer_construction import make_optimizer, resolve_group_options
from ripieno.trainers.weights.flat_parameter_layout import Layout

GRADIENT = "gradient"
"""The state key under which `GradientRecorder` stores the gradient."""


def build_gang_optimizer(
    training: TrainerSettings, layout: Layout, parameters: Sequence[nn.Parameter]
) -> optim.Optimizer:
    """Build the optimizer for the layout's parameters. Raises OptimizerInvalid."""
    if training.optimizer is None:
        return GradientRecorder(parameters)
    own = resolve_group_options(training.optimizer, [piece.name for piece in layout.pieces])
    return make_optimizer(training.optimizer, parameters, own)


class GradientRecorder(optim.Optimizer):
    """An optimizer whose step only keeps each gradient, uncopied. Clear its state after reading it."""

    def __init__(self, parameters: Sequence[nn.Parameter]) -> None:
        super().__init__(parameters, {"lr": 0.0})  # DeepSpeed requires a learning rate

    def step(self, closure: object = None) -> None:  # type: ignore[override]
        for group in self.param_groups:
            for parameter in group["params"]:
                self.state[parameter] = {} if parameter.grad is None else {GRADIENT: parameter.grad.detach()}

"""The gradient of the loss over one block of training data."""

from __future__ import annotations

from collections.abc import Mapping
from math import isfinite
from typing import Any

import msgspec
from torch import Tensor

from trainers.errors import NonFinite
from trainers.kinds.kind import Json, Outputs
from trainers.numbers.mean import squared_norm
from trainers.numbers.tensors import Tensors
from trainers.training.backward import Backward, backward, scales
from trainers.training.blocks import block_of, kept
from trainers.training.context import Context
from trainers.weights.layout import PARAMETERS


class Gradient(Backward, frozen=True, kw_only=True):
    """Block `block` of epoch `epoch`, both from 0, in blocks of `batch_size` samples. drop_last: see `kept`. model: see
    Init. chance: whatever is drawn is what the work of this id would draw; None: by its own."""

    epoch: int
    block: int
    batch_size: int
    model: dict[str, Any]
    drop_last: bool = False
    chance: int | None = None

    def drawing(self, context: Context) -> Context:
        """In which this work draws."""
        return context if self.chance is None else context.for_work(self.chance)

    def indices(self, context: Context) -> Tensor:
        """Return the indices of the block's samples. Raises BlockMissing."""
        return block_of(kept(context.order(self.epoch), self.batch_size, self.drop_last), self.block, self.batch_size)


def gradient(inputs: Mapping[str, Tensors], params: Mapping[str, Json], context: Context) -> Outputs:
    """Input "weights"; output "gradient": the gradient of the mean loss, and the buffers after the forward pass.

    Metrics: loss (mean over the block), norm2 (‖g‖², summed in float64), samples, and weight where it is not the
        samples; in float16 also loss_scale, at which the gradient did not overflow.
    Raises:
        NonFinite: the loss or the gradient is NaN or Inf. Interrupted.
        ModelChanged: the module changes its own parameters.
        BlockMissing, WeightsMismatch: this machine has other data, or builds another model.
    Cost: forward and backward, 0.3 ms, and 0.5 ms a million parameters.
    """
    asked = msgspec.convert(params, Gradient)
    model, indices = context.model(asked.model), asked.indices(context)
    room: Tensors | None = None  # taken late: what is let go meanwhile is free by then
    for scale in scales(asked):
        model.load(inputs["weights"])
        with asked.drawing(context).randomness():
            passed = backward(model, indices, asked, scale, context)
        model.require_unchanged(inputs["weights"])
        room = room or context.room(model.like())
        value = model.take_gradient(room)
        metrics = {
            "loss": passed.loss,
            "norm2": squared_norm(value[PARAMETERS]),
            **weighed(len(indices), passed.weight),
        }
        if fits(metrics):
            break
    require_finite(metrics, asked.epoch, asked.block)
    return {"gradient": value}, metrics | scaled(asked, scale)


def weighed(samples: int, weight: float) -> dict[str, float]:
    """The metrics samples, and weight where it is another: how much an answer counts beside others."""
    return {"samples": float(samples), **({} if weight == samples else {"weight": weight})}


def fits(metrics: Mapping[str, float]) -> bool:
    """Whether a smaller scale of the loss could change nothing: the gradient is finite, or the loss is not."""
    return isfinite(metrics["norm2"]) or not isfinite(metrics["loss"])


def scaled(how: Backward, scale: float) -> dict[str, float]:
    """The metric of the scale that was used."""
    return {"loss_scale": scale} if how.precision == "float16" else {}


def require_finite(metrics: Mapping[str, float], epoch: int, block: int) -> None:
    """Raises NonFinite unless loss and norm2 are finite."""
    for quantity, figure in (("loss", metrics["loss"]), ("gradient", metrics["norm2"])):
        if not isfinite(figure):
            raise NonFinite(quantity, epoch, block)

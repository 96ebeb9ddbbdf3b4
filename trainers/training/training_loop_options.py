"""Options of the training loop, each declared once for the spec, the work items and the workers.

The spec's sections get their keys, ranges and descriptions from these classes, and the parameters of the worker
operations derive from them. Importing this module does not import torch.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import TYPE_CHECKING, Annotated, Any

from msgspec import Meta, Struct, structs

from ripieno.trainers.model_execution_options import Precision

if TYPE_CHECKING:
    from torch import Tensor

ALWAYS_SENT = frozenset({"batch_size", "drop_last", "clip_norm"})
"""Work item parameters are hashed into a run's decisions, and stored runs have these even at their defaults."""


class StepOptions(Struct, frozen=True, kw_only=True):
    """Options that act on the gradient before an optimizer step.

    Each is off at its default, None.
    """

    clip_norm: (
        Annotated[
            float,
            Meta(
                gt=0,
                le=1e30,
                description="maximum norm of the gradient in each step. Larger gradients are scaled down. Default: no "
                "clipping",
            ),
        ]
        | None
    ) = None
    clip_value: (
        Annotated[
            float,
            Meta(
                gt=0,
                le=1e30,
                description="maximum absolute value of each gradient element. Larger values are clipped. Default: no "
                "clipping",
            ),
        ]
        | None
    ) = None

    @property
    def changes_gradient(self) -> bool:
        """True if any of these options is set."""
        return any(getattr(self, name) is not None for name in StepOptions.__struct_fields__)

    def transform_gradient(self, gradient: Tensor) -> None:
        """Apply the elementwise options in place, to a parameter's gradient, the flat gradient or a shard of it."""
        if self.clip_value is not None:
            overflow = gradient * 0  # NaN where the gradient is infinite, so that loss scaling still notices
            gradient.clamp_(-self.clip_value, self.clip_value).add_(overflow)

    def prepare_step(self, parameters: Collection[Tensor]) -> None:
        """Apply all options to the parameters' gradients."""
        for parameter in parameters if self.clip_value is not None else ():
            if parameter.grad is not None:
                self.transform_gradient(parameter.grad)
        if self.clip_norm is not None:
            from torch.nn.utils import clip_grad_norm_

            clip_grad_norm_(parameters, self.clip_norm)


class LoopOptions(StepOptions, frozen=True, kw_only=True):
    """The options that work items carry in every verb."""

    batch_size: Annotated[int, Meta(ge=1, le=1_000_000_000, description="samples per gradient")] = 64
    drop_last: Annotated[
        bool,
        Meta(
            description="if true, an epoch's last incomplete batch is dropped, unless it is the only batch. If "
            "false, it is kept, and a single leftover sample joins the previous batch"
        ),
    ] = False
    micro_batch_size: (
        Annotated[
            int,
            Meta(
                ge=1,
                le=1_000_000_000,
                description="number of samples in each forward and backward pass. Set it below batch_size to "
                "save memory by gradient accumulation. A pass that does not fit is halved, unless this equals "
                "batch_size. Default: the whole batch",
            ),
        ]
        | None
    ) = None


class TrainOptions(LoopOptions, frozen=True, kw_only=True):
    """All options of the training step. Outside `train`, workers get `precision` with their `ComputeOptions`."""

    precision: Annotated[
        Precision,
        Meta(
            description="data type for mixed-precision training with torch.autocast. With float16, loss scaling is "
            "applied automatically"
        ),
    ] = "float32"


def encode_options(owner: object, kind: type[StepOptions]) -> dict[str, Any]:
    """Return the options of `kind` that a spec section or work item has, as work item parameters.

    Options at their default are left out, so that adding an option does not change the decisions of stored runs.
    """
    defaults = structs.asdict(kind())
    values = {name: getattr(owner, name) for name in defaults}
    always = ALWAYS_SENT | {"micro_batch_size", "precision"} if kind is TrainOptions else ALWAYS_SENT
    return {name: value for name, value in values.items() if name in always or value != defaults[name]}

"""What a worker of several processes trains with: `train.trainer`."""

from __future__ import annotations

from typing import Any

from pydantic import Field, JsonValue

from orchestrator.spec.common import OneOf, PerWorker, Section


class DdpOptions(Section):
    """torch's DistributedDataParallel: each process has the whole model."""


class FsdpOptions(Section):
    """torch's FSDP2: each process has a part of the weights, and all of one block while it computes."""


class DeepspeedOptions(Section):
    """DeepSpeed's ZeRO."""

    stage: int = Field(
        default=2, ge=1, le=3, description="ZeRO stage: 1 shards optimizer state, 2 also gradients, 3 also weights"
    )
    config: dict[str, JsonValue] = Field(default={}, description="additional DeepSpeed configuration")


class Trainer(OneOf):
    """What the processes of one worker train a model with together."""

    ddp: DdpOptions | None = None
    fsdp: FsdpOptions | None = None
    deepspeed: DeepspeedOptions | None = None

    @property
    def settings(self) -> dict[str, Any]:
        """As `trainers.gangs.training.Training` has them."""
        return {"engine": self.name, "options": self.options.model_dump()}

    @property
    def offloaded(self) -> int:
        """How often what is as large as the model lies in the host's memory, at least: weights, and where the optimizer
        is there, gradients and the weights that it steps."""
        zero = self.deepspeed.config.get("zero_optimization") if self.deepspeed is not None else None
        given = zero if isinstance(zero, dict) else {}
        return ("offload_param" in given) + 2 * ("offload_optimizer" in given)


TRAINER = Field(
    default=None,
    description="backend for multi-process workers, with one process per GPU of resources.per_worker, or per core "
    "without GPUs; null: one process per worker",
)


def ranks_of(each: PerWorker) -> int:
    """Processes of such a worker: one a GPU, or one a core where there are none."""
    return max(1, int(each.gpu)) if each.gpu else max(1, int(each.cpu))

"""A gang's training settings."""

from __future__ import annotations

from typing import Any

import msgspec

from ripieno.trainers.compute_options import Precision
from ripieno.trainers.distributed.deepspeed_config import drop_placeholders
from ripieno.trainers.training.options import StepOptions

UNSHARDED_HINT = "Use ddp or {deepspeed: {stage: 1}}"
"""Advice for models whose weights or gradients cannot be sharded."""


class TrainerSettings(StepOptions, frozen=True):
    """A gang's training settings, the same for all work items of a run.

    Attributes:
        engine: Name of the backend.
        options: The backend's options from the spec.
        optimizer: Name and options of the optimizer, or None to compute gradients only.
    """

    engine: str
    options: dict[str, Any] = msgspec.field(default_factory=dict)
    optimizer: dict[str, Any] | None = None
    precision: Precision = "float32"

    @property
    def shards_weights(self) -> bool:
        """True if parameters are sharded, and gathered only while their module runs."""
        return self.engine == "fsdp" or self.options.get("stage") == 3

    @property
    def reduces_during_backward(self) -> bool:
        """True if ZeRO reduces gradients during the backward pass, in the order they are produced."""
        given = drop_placeholders(self.options.get("config", {})).get("zero_optimization", {})
        return self.options.get("stage", 0) > 1 or bool(given.get("overlap_comm") or given.get("offload_optimizer"))

    def __str__(self) -> str:
        return f"{self.engine} at stage {self.options['stage']}" if "stage" in self.options else self.engine

"""What a gang trains with, and what follows from that for a model."""

from __future__ import annotations

from typing import Any

import msgspec

from trainers.training.precision import Precision

WHOLE = "Use ddp or {deepspeed: {stage: 1}}"
"""What to do with a model whose weights or gradients cannot be parted."""


class Training(msgspec.Struct, frozen=True):
    """How a gang's model is trained; the same in all work of a run.

    engine: its name. options: its own, as the spec has them. optimizer: its name and options; None: it only
    computes gradients. clip_norm: > 0, of each step's gradient; None: no clipping.
    """

    engine: str
    options: dict[str, Any] = {}
    optimizer: dict[str, Any] | None = None
    clip_norm: float | None = None
    precision: Precision = "float32"

    @property
    def parts_weights(self) -> bool:
        """Whether a rank has all of a parameter only while the module computes that it belongs to."""
        return self.engine == "fsdp" or self.options.get("stage") == 3

    @property
    def sums_on_the_way(self) -> bool:
        """Whether ZeRO sums gradients in the order in which a backward pass comes to them."""
        given = self.options.get("config", {}).get("zero_optimization", {})
        return self.options.get("stage", 0) > 1 or bool(given.get("overlap_comm") or given.get("offload_optimizer"))

    def __str__(self) -> str:
        return f"{self.engine} at stage {self.options['stage']}" if "stage" in self.options else self.engine

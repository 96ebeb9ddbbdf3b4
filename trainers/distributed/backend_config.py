"""A gang's training settings, and the configuration passed to DeepSpeed. Imports neither torch nor DeepSpeed."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import msgspec

from ripieno.trainers.model_execution_options import Precision
from ripieno.trainers.training.training_loop_options import StepOptions

UNSHARDED_HINT = "Use ddp or {deepspeed: {stage: 1}}"
"""Advice for models whose weights or gradients cannot be sharded."""

AUTO = "auto"
"""Placeholder, as in transformers, for a value that comes from the spec or from DeepSpeed's defaults."""

OFFLOADS = ("offload_param", "offload_optimizer")

MANAGED_KEYS = (
    "train_batch_size",
    "gradient_accumulation_steps",
    "optimizer",
    "scheduler",
    "bf16",
    "fp16",
    "torch_autocast",
)
"""Keys that the spec also sets and that Ripieno implements itself."""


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

    @property
    def offloads_optimizer(self) -> bool:
        """True if the optimizer's weights and state belong in host memory."""
        return "offload_optimizer" in list_offloads(self.options.get("config", {}))

    def __str__(self) -> str:
        return f"{self.engine} at stage {self.options['stage']}" if "stage" in self.options else self.engine


def drop_placeholders(config: Mapping[str, Any]) -> dict[str, Any]:
    """Return a configuration without its "auto" values and without offloads to no device."""
    explicit = {
        key: drop_placeholders(value) if isinstance(value, dict) else value
        for key, value in config.items()
        if value != AUTO
    }
    return {key: value for key, value in explicit.items() if not (key in OFFLOADS and _offloads_nothing(value))}


def list_offloads(config: Mapping[str, Any]) -> list[str]:
    """Return those of OFFLOADS that a configuration turns on."""
    zero = drop_placeholders(config).get("zero_optimization")
    return [key for key in OFFLOADS if isinstance(zero, dict) and key in zero]


def build_deepspeed_config(options: Mapping[str, Any], clip_norm: float | None, autocast: str) -> dict[str, Any]:
    """Build the complete configuration from the options `stage` and `config`. `autocast` is a dtype's name, or ""."""
    given = {key: value for key, value in drop_placeholders(options["config"]).items() if key not in MANAGED_KEYS}
    return {
        **given,
        "train_micro_batch_size_per_gpu": 1,  # required but unused
        "managed_gradient_accumulation": False,
        "gradient_clipping": clip_norm or 0.0,
        "zero_allow_untested_optimizer": True,
        "zero_force_ds_cpu_optimizer": False,
        "steps_per_print": 2**62,
        **({"torch_autocast": {"enabled": True, "dtype": autocast}} if autocast else {}),
        "zero_optimization": {**given.get("zero_optimization", {}), "stage": options["stage"]},
    }


def _offloads_nothing(offload: Any) -> bool:
    return offload is None or (isinstance(offload, dict) and offload.get("device", "none") == "none")

"""The settings that a resume may change because they only affect memory.

They reach the workers alone. The engine decides by the stored spec, so that its journal still replays.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

from msgspec.structs import replace

from ripieno._shared.pass_sizes import EVALUATION, TRAINING, PassSizes
from ripieno.trainers.model_execution_options import ComputeOptions

if TYPE_CHECKING:
    from ripieno.orchestrator.spec.top_level_schema import Spec

MICRO_BATCH = "micro_batch_size"
COMPUTE_KEYS = ("activation_checkpointing", "loader")
MEMORY_KEYS = ("evaluation_batch_size", *COMPUTE_KEYS)
"""The top-level keys. `MICRO_BATCH` is a key of each stage's training loop."""

WHOLE_BATCH = 1_000_000_000


@dataclass(frozen=True, slots=True)
class MemoryOverrides:
    """The changes of one stage.

    Attributes:
        pass_sizes: The new `micro_batch_size` and `evaluation_batch_size`.
        compute: The new fields of `ComputeOptions`.
    """

    pass_sizes: PassSizes = field(default_factory=dict)
    compute: Mapping[str, Any] = field(default_factory=dict)

    @classmethod
    def between(cls, stored: Spec, changed: Spec) -> MemoryOverrides:
        """Return the changes between two versions of a stage."""
        before, after = (
            {TRAINING: _get_micro_batch(s), EVALUATION: s.evaluation_batch_size} for s in (stored, changed)
        )
        names = [name for name in COMPUTE_KEYS if getattr(stored, name) != getattr(changed, name)]
        return cls(
            {kind: size for kind, size in after.items() if size != before[kind]},
            {name: getattr(changed.compute, name) for name in names},
        )

    def apply(self, options: ComputeOptions) -> ComputeOptions:
        return replace(options, **self.compute)


def get_memory_overrides(spec: Spec, stage: int = 0) -> MemoryOverrides:
    """Return what the present resume has changed in a stage."""
    return spec._memory_overrides[stage] if spec._memory_overrides else MemoryOverrides()


def with_memory_overrides(spec: Spec, *stages: MemoryOverrides) -> Spec:
    """Return a copy of the spec that carries these changes, one for each stage."""
    copied = spec.model_copy()
    copied._memory_overrides = stages if any(stage != MemoryOverrides() for stage in stages) else ()
    return copied


def get_training_loop(spec: Spec) -> Any:
    """Return the section that has a stage's `batch_size` and `micro_batch_size`, or None if it does not train."""
    return spec.train or (spec.federate and spec.federate.local) or spec.search or (spec.merge and spec.merge.parents)


def _get_micro_batch(spec: Spec) -> int:
    loop = get_training_loop(spec)
    return (loop and loop.micro_batch_size) or WHOLE_BATCH

"""A strategy with a problem so small that a test can run it thousands of times."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any

from torch import Tensor

from ripieno.orchestrator.engine.core.engine_interfaces import Quorum, Strategy, Values
from ripieno.orchestrator.engine.core.messages import PREPARE, Ref, Work
from ripieno.orchestrator.engine.worker_pools.executor_interface import Execute

Answer = tuple[Mapping[str, Mapping[str, Tensor]], Mapping[str, float]]
Kinds = Mapping[str, Callable[[Mapping[str, Any], Any, int, int], Answer]]
"""Operations by kind: pure functions from (inputs, params, run seed, work ID) to outputs and metrics."""


@dataclass(frozen=True, slots=True)
class Case:
    """Factories of a strategy and a quorum, the toy operations that they need, and the slots per worker."""

    strategy: Callable[[], Strategy]
    quorum: Callable[[], Quorum]
    kinds: Kinds
    slots: int = 1


def execute(kinds: Kinds, values: Values, seed: int, did: Callable[[int], None] | None = None) -> Execute:
    """Return an executor of these operations. `did` is called with the ID of each completed work item."""

    def do(work: Work) -> tuple[Mapping[str, Ref], Mapping[str, float]]:
        if did is not None:
            did(work.id)
        if work.kind == PREPARE:
            return {}, {}
        inputs = {name: values.get(ref) for name, ref in work.inputs.items()}
        outputs, metrics = kinds[work.kind](inputs, dict(work.params), seed, work.id)
        refs = {name: Ref(f"{work.id}.{name}") for name in outputs}
        for name, value in outputs.items():
            values.put(refs[name], value)
        return refs, metrics

    return do

"""Construction of a run's core from its spec."""

from __future__ import annotations

from ripieno.orchestrator.engine.core import Core
from ripieno.orchestrator.engine.core.engine_interfaces import Quorum
from ripieno.orchestrator.engine.core.messages import PREVIOUS
from ripieno.orchestrator.runs.verb_registry import get_verb
from ripieno.orchestrator.spec import Spec


def build_core(spec: Spec, quorum: Quorum | None = None, *, ready: bool = False) -> Core:
    """Build a new core.

    Args:
        spec: The validated spec.
        quorum: Replaces the spec's quorum.
        ready: Skip the workers' preparation, for simulated workers.
    """
    verb, section = get_verb(spec), spec.section
    return Core(
        verb.strategy(spec),
        quorum or verb.quorum(spec),
        seed=spec.seed,
        min_workers=section.min_worker_count,
        patience_s=spec.times.patience_s,
        workers=section.initial_worker_count,
        preparation=None if ready else verb.preparation(spec),
        independent=section.independent,
        common_inputs=PREVIOUS if spec.previous else None,
    )

"""The types that `run`, `replay`, `runs`, `simulate` and `Client` return. Each is imported on first use."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from ripieno.lazy_exports import import_export

if TYPE_CHECKING:
    from ripieno.orchestrator.client.admin_calls import AuditEntry, Usage, User
    from ripieno.orchestrator.client.credentials_file import Access
    from ripieno.orchestrator.client.response_types import Cluster, Holder, SubmittedRun
    from ripieno.orchestrator.client.run_status import Status
    from ripieno.orchestrator.journal.lock import LockHolder
    from ripieno.orchestrator.progress.progress_statistics import Frame, WorkerStatus
    from ripieno.orchestrator.replay.run_status import Run
    from ripieno.orchestrator.simulation.per_quorum_results import Row, SimulationResult
    from ripieno.orchestrator.simulation.simulated_training_run import Point
    from ripieno.orchestrator.summary.run_outcome_types import Faults, Outcome, ReplayResult, TimeSaved, WorkerStats

__all__ = [
    "Access",
    "AuditEntry",
    "Cluster",
    "Faults",
    "Frame",
    "Holder",
    "LockHolder",
    "Outcome",
    "Point",
    "ReplayResult",
    "Row",
    "Run",
    "SimulationResult",
    "Status",
    "SubmittedRun",
    "TimeSaved",
    "Usage",
    "User",
    "WorkerStats",
    "WorkerStatus",
]


def __getattr__(name: str) -> Any:
    return import_export(globals(), name)


def __dir__() -> list[str]:
    return __all__

"""Detection of changes to the task's data since a run's workers read it."""

from __future__ import annotations

from math import isclose
from typing import TYPE_CHECKING

from ripieno.orchestrator.engine.core import Core
from ripieno.orchestrator.engine.core.retry_policy import FINGERPRINT, FINGERPRINT_TOLERANCE

if TYPE_CHECKING:
    from ripieno.orchestrator.runtime.workers.in_process_task_loading import LocalTask


def find_changed_splits(core: Core, local: LocalTask) -> list[str]:
    """Return the splits whose fingerprint (size and a few samples) has changed. Unreadable splits are skipped.

    Cost: loads the splits that the run's last workers read.
    """
    from ripieno.trainers import Split

    changed = []
    for metric, by_worker in sorted(core.state.failure_tracker.fingerprints.items()):
        split = metric.removeprefix(FINGERPRINT)
        now = local.fingerprint_split(Split(split)).get(metric) if by_worker else None
        if now is not None and not any(
            isclose(now, recorded, rel_tol=FINGERPRINT_TOLERANCE) for recorded in by_worker.values()
        ):
            changed.append(split)
    return changed

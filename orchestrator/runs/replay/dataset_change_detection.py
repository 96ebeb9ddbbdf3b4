"""Detection of changes to the task's data since a run's workers read it."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from math import isclose
from typing import TYPE_CHECKING

from ripieno.orchestrator.engine.core import Core
from ripieno.orchestrator.engine.core.messages import Actions, EventBatch, Result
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
        if now is not None and _differs(now, by_worker.values()):
            changed.append(split)
    return changed


class DataChangeWatch:
    """An observer that reports each changed split, when a resumed run's workers first send its fingerprint."""

    def __init__(self, core: Core, report: Callable[[Sequence[str]], None]) -> None:
        known = core.state.failure_tracker.fingerprints
        self._recorded = {metric: [*by_worker.values()] for metric, by_worker in known.items() if by_worker}
        self._report = report

    def observe(self, batch: EventBatch, actions: Actions) -> None:
        for event in batch.events if self._recorded else ():
            if isinstance(event, Result):
                metrics = sorted(self._recorded.keys() & event.metrics.keys())
                changed = [name for name in metrics if _differs(event.metrics[name], self._recorded.pop(name))]
                self._report([metric.removeprefix(FINGERPRINT) for metric in changed])


def _differs(fingerprint: float, recorded: Iterable[float]) -> bool:
    return not any(isclose(fingerprint, earlier, rel_tol=FINGERPRINT_TOLERANCE) for earlier in recorded)

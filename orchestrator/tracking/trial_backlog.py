"""The trials that have ended and wait for their nested runs. Imported by the writer process only."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Iterable, Sequence
from typing import TYPE_CHECKING

from ripieno.orchestrator.tracking.final_results_payload import ChildRun

if TYPE_CHECKING:
    from ripieno.orchestrator.tracking.user_log_upload import UserRecords


class TrialBacklog:
    """Logs trials in the order of their ends. Safe to retry.

    Args:
        paths, zero_ms: See `TrialRuns.log`.
    """

    def __init__(self, records: UserRecords, paths: Sequence[str], zero_ms: int) -> None:
        self._records = records
        self._paths = paths
        self._zero_ms = zero_ms
        self._waiting = OrderedDict[str, ChildRun]()

    def __len__(self) -> int:
        return len(self._waiting)

    def add(self, children: Iterable[ChildRun]) -> None:
        self._waiting.update((child.key, child) for child in children)

    def send(self, should_pause: Callable[[], bool] = bool) -> str:
        """Log waiting trials until `should_pause`, and return a warning about rejected ones, or ""."""
        while self._waiting and not should_pause():
            if not self._records.send_batch():  # the parameters that a trial has logged itself take precedence
                self._records.send_or_reject(next(iter(self._waiting)), self._log_oldest)
                self._waiting.popitem(last=False)
        return self._records.describe_rejected()

    def send_ahead(self, children: Sequence[ChildRun]) -> str:
        """Log these before the waiting ones, and return a warning about their models, or ""."""
        remarks = []
        for child in children:
            remarks.append(self._records.trials.log(child, self._paths, self._zero_ms))
            self._waiting.pop(child.key, None)
        return next(filter(None, remarks), "")

    def discard_logged(self) -> None:
        """Remove the trials that MLflow has, such as those from before a resume."""
        for child in list(self._waiting.values()):
            if self._records.trials.has_logged(child, self._zero_ms):
                del self._waiting[child.key]

    def _log_oldest(self) -> None:
        self._records.trials.log(next(iter(self._waiting.values())), self._paths, self._zero_ms)

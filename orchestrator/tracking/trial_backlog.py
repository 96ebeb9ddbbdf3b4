"""The running and ended trials whose nested runs are not up to date. Imported by the writer process only."""

from __future__ import annotations

import time
from collections import OrderedDict
from collections.abc import Iterable, Sequence
from functools import partial
from typing import TYPE_CHECKING

from ripieno.orchestrator.runtime.result_files.final_results_payload import ChildRun

if TYPE_CHECKING:
    from ripieno.orchestrator.tracking.user_log_upload import UserRecords

UPDATE_S = 2.0
"""The least time between two updates of a running trial, and before its first. A shorter trial is logged once."""


class TrialBacklog:
    """Logs ended trials in the order of their ends, and running ones in turn. Safe to retry.

    Args:
        paths, zero_ms: See `TrialRuns.log`.
    """

    def __init__(self, records: UserRecords, paths: Sequence[str], zero_ms: int) -> None:
        self._records = records
        self._paths = paths
        self._zero_ms = zero_ms
        self._waiting = OrderedDict[str, ChildRun]()
        self._running: dict[str, ChildRun] = {}
        self._updated_s = OrderedDict[str, float]()  # of the running ones, oldest first

    def __len__(self) -> int:
        return len(self._waiting)

    @property
    def has_running(self) -> bool:
        return bool(self._running)

    def add(self, children: Iterable[ChildRun]) -> None:
        for child in children:
            self._waiting[child.key] = child
            self._forget_running(child.key)

    def add_running(self, children: Iterable[ChildRun]) -> None:
        for child in children:
            self._running[child.key] = child
            self._updated_s.setdefault(child.key, time.monotonic())

    def send(self) -> str:
        """Log all ended trials, and return a warning about rejected ones, or ""."""
        while self.send_ended():
            pass
        return self._records.describe_rejected()

    def send_ended(self) -> bool:
        """Log the oldest ended trial, or what must precede it. Return False if there is none."""
        if not self._waiting:
            return False
        if not self._records.send_batch():  # the parameters that a trial has logged itself take precedence
            self._records.send_or_reject(next(iter(self._waiting)), self._log_oldest)
            self._waiting.popitem(last=False)
        return True

    def send_running(self) -> bool:
        """Update the running trial that has waited longest. Return False if none is due."""
        key = next(iter(self._updated_s), "")
        if not key or time.monotonic() - self._updated_s[key] < UPDATE_S:
            return False
        self._updated_s[key] = time.monotonic()
        self._updated_s.move_to_end(key)
        if self._records.trials.has_new_params(self._running[key]):
            self._records.send_batch()  # its own take precedence
        self._update(self._running[key])
        return True

    def send_begun(self) -> None:
        """Log the ended trials that MLflow shows as running or killed. They must not wait for a later sync."""
        for child in list(self._waiting.values()):
            if self._records.trials.is_unfinished(child.key):
                self._records.send_or_reject(child.key, partial(self.send_ahead, [child]))

    def end_running(self) -> None:
        """Complete the curves of the trials that the search has left unfinished, and mark their runs as killed."""
        trials = self._records.trials
        for child in self._running.values():
            self._update(child)
        for key in trials.list_running():
            self._records.send_or_reject(key, partial(trials.mark_killed, key))

    def send_ahead(self, children: Sequence[ChildRun]) -> str:
        """Log these before the waiting ones, and return a warning about their models, or ""."""
        remarks = []
        for child in children:
            remarks.append(self._records.trials.log(child, self._paths, self._zero_ms))
            self._waiting.pop(child.key, None)
            self._forget_running(child.key)
        return next(filter(None, remarks), "")

    def discard_logged(self) -> None:
        """Remove the trials that MLflow has, such as those from before a resume."""
        for child in list(self._waiting.values()):
            if self._records.trials.has_logged(child, self._zero_ms):
                del self._waiting[child.key]

    def _update(self, child: ChildRun) -> None:
        if child.key not in self._records.rejected:  # such as a run that its owner has deleted
            self._records.send_or_reject(child.key, partial(self._records.trials.log_running, child, self._zero_ms))

    def _forget_running(self, key: str) -> None:
        self._running.pop(key, None)
        self._updated_s.pop(key, None)

    def _log_oldest(self) -> None:
        self._records.trials.log(next(iter(self._waiting.values())), self._paths, self._zero_ms)

"""The observer that keeps a search's trial log current."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from math import inf
from typing import TYPE_CHECKING, cast

from ripieno._shared.warning_kinds import Warn
from ripieno.orchestrator.engine.core.engine_interfaces import Strategy
from ripieno.orchestrator.engine.core.messages import Actions, EventBatch
from ripieno.orchestrator.engine.storage.run_folder import RunFolder
from ripieno.orchestrator.engine.storage.trial_log import TrialLogWriter, TrialUpdate
from ripieno.orchestrator.errors import RunFailed
from ripieno.orchestrator.runs.lifecycle.advisor_attachment import load_advisor
from ripieno.orchestrator.runs.lifecycle.run_storage_handles import OpenRun
from ripieno.orchestrator.runtime.user_code.import_path import add_import_paths
from ripieno.orchestrator.search.strategy.advised_search import AdvisedTrials
from ripieno.orchestrator.search.trial_updates import TrialChanges
from ripieno.orchestrator.spec import Spec

if TYPE_CHECKING:
    from ripieno.orchestrator.search.tune.tune_advisor import TuneAdvisor

RETRY_S = 30.0


class TrialPublisher:
    """Writes all trials when the engine starts, and then the changes of each event batch.

    A failed write is logged and repeated later; the search continues.
    """

    def __init__(self, spec: Spec, files: RunFolder, strategy: Strategy) -> None:
        self._strategy = strategy
        self._is_tune = spec.search is not None and spec.search.advisor == "tune"
        self._changes = TrialChanges(spec, strategy)
        self._writer = TrialLogWriter(files.trial_log)
        self._now_s = 0.0
        self._rewrite_s = -inf  # the time from which all trials are due; inf while the file is current

    def start_clock(self, now_s: float) -> None:
        self._now_s = now_s
        if now_s >= self._rewrite_s:
            self.publish_all()

    def observe(self, batch: EventBatch, actions: Actions) -> None:
        if batch.orders:  # an order may change any trial
            self._rewrite_s = -inf
        self.start_clock(batch.now_s)
        if self._rewrite_s == inf and (update := self._changes.describe_changes()):
            self._write(update, is_whole=False)

    def publish_all(self) -> None:
        self._write(self._changes.describe_all(), is_whole=True)

    def _write(self, update: TrialUpdate, *, is_whole: bool) -> None:
        if isinstance(self._strategy, AdvisedTrials) and self._is_tune:
            cast("TuneAdvisor", self._strategy.advisor).add_records(update, is_whole=is_whole)
        write = self._writer.replace if is_whole else self._writer.append
        try:
            write(update)
            self._rewrite_s = inf
        except OSError as error:
            self._rewrite_s = self._now_s + RETRY_S
            Warn.DELAYED.emit("training_warning", message=f"the table of the trials so far is out of date: {error}")


def publish_finished_trials(run: OpenRun, strategy: Strategy) -> None:
    """Publish the trials of a search whose last engine was killed after its last event batch."""
    if (search := run.spec.search) is None:
        return
    if isinstance(strategy, AdvisedTrials) and search.advisor == "tune":
        add_import_paths(*run.started.paths)
        advisor: TuneAdvisor = load_advisor(run.files.path)
        strategy.restore_advisor(advisor, str(run.files.path.absolute()))
        advisor.lifecycle.user.callbacks = []
        advisor.close(is_finished=True)
        strategy.advisor = advisor
    TrialPublisher(run.spec, run.files, strategy).publish_all()


@contextmanager
def publish_trials(spec: Spec, files: RunFolder, strategy: Strategy) -> Iterator[list[TrialPublisher]]:
    """Yield the observer of a search, or none for another run. Write all trials again after a stop, failure or end."""
    if spec.search is None:
        yield []
        return
    publisher = TrialPublisher(spec, files, strategy)
    try:
        yield [publisher]
    except RunFailed:  # any other exception may leave the strategy inside an event batch
        publisher.publish_all()
        raise
    publisher.publish_all()

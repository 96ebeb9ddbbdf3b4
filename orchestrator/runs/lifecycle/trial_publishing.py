"""The observer that keeps a search's trials current in its outcome log."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING, cast

from ripieno.orchestrator.engine.core.engine_interfaces import Strategy
from ripieno.orchestrator.engine.core.messages import Actions, EventBatch
from ripieno.orchestrator.engine.outcomes.outcome_log import OutcomeLogWriter
from ripieno.orchestrator.engine.outcomes.outcome_records import TrialUpdate
from ripieno.orchestrator.errors import RunFailed
from ripieno.orchestrator.runs.lifecycle.advisor_attachment import load_advisor
from ripieno.orchestrator.runs.lifecycle.run_storage_handles import OpenRun
from ripieno.orchestrator.runtime.user_code.import_path import add_import_paths
from ripieno.orchestrator.search.strategy.advised_search import AdvisedTrials
from ripieno.orchestrator.search.trial_updates import TrialChanges
from ripieno.orchestrator.spec import Spec

if TYPE_CHECKING:
    from ripieno.orchestrator.search.tune.tune_advisor import TuneAdvisor


class TrialPublisher:
    """Writes all trials when the engine starts, and then the changes of each event batch."""

    def __init__(self, spec: Spec, log: OutcomeLogWriter, strategy: Strategy) -> None:
        self._strategy, self._log = strategy, log
        self._is_tune = spec.search is not None and spec.search.advisor == "tune"
        self._changes = TrialChanges(spec, strategy)
        self._has_started = False

    def start_clock(self, now_s: float) -> None:
        if not self._has_started:
            self.publish_all()

    def observe(self, batch: EventBatch, actions: Actions) -> None:
        if batch.orders:  # an order may change any trial
            self.publish_all()
        elif update := self._changes.describe_changes():
            self._write(update)

    def publish_all(self) -> None:
        self._has_started = True
        self._write(self._changes.describe_all())

    def _write(self, update: TrialUpdate) -> None:
        if isinstance(self._strategy, AdvisedTrials) and self._is_tune:
            cast("TuneAdvisor", self._strategy.advisor).add_records(update, is_whole=update.is_whole)
        self._log.append_trials(update)


def publish_finished_trials(run: OpenRun, log: OutcomeLogWriter, strategy: Strategy) -> None:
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
    TrialPublisher(run.spec, log, strategy).publish_all()


@contextmanager
def publish_trials(spec: Spec, log: OutcomeLogWriter, strategy: Strategy) -> Iterator[list[TrialPublisher]]:
    """Yield the observer of a search, or none for another run. Write all trials again after a stop, failure or end."""
    if spec.search is None:
        yield []
        return
    publisher = TrialPublisher(spec, log, strategy)
    try:
        yield [publisher]
    except RunFailed:  # any other exception may leave the strategy inside an event batch
        publisher.publish_all()
        raise
    publisher.publish_all()

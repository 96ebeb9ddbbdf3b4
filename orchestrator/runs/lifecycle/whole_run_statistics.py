"""The statistics of a whole run, across resumes."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING

from ripieno.orchestrator.engine.core.messages import Actions, EventBatch
from ripieno.orchestrator.engine.journal.records import Snapshot
from ripieno.orchestrator.engine.journal.snapshots import RestorePoint
from ripieno.orchestrator.engine.journal.stored_statistics import decode_statistics, encode_statistics
from ripieno.orchestrator.errors import DecisionMismatch, JournalDamaged, RunFailed
from ripieno.orchestrator.runs.lifecycle.run_storage_handles import OpenRun
from ripieno.orchestrator.runs.replay.journal_replay import drop_retried_failures, load_snapshot, replay_batch
from ripieno.orchestrator.runs.state_machine_factory import build_core
from ripieno.orchestrator.runs.terminal.progress_statistics import ProgressTracker

if TYPE_CHECKING:
    from ripieno.orchestrator.runs.html_report.chart_data import History


@dataclass(slots=True)
class TrainingStatistics:
    """An observer with everything that the summary, the report and the live page show of a `train` run."""

    progress: ProgressTracker
    history: History

    def observe(self, batch: EventBatch, actions: Actions) -> None:
        self.progress.add(batch, actions)
        self.history.observe(batch, actions)

    def encode(self) -> dict[str, str]:
        return encode_statistics((self.progress, self.history))


def load_statistics(run: OpenRun) -> TrainingStatistics | None:
    """Return the statistics up to the journal's end. None for other verbs, or if the records are gone."""
    for point in run.snapshots.points(run.journal) if run.spec.train else ():
        with suppress(KeyError, JournalDamaged, DecisionMismatch, RunFailed):
            return _replay_from(run, point)
    return None


def _replay_from(run: OpenRun, point: RestorePoint) -> TrainingStatistics:
    from ripieno.orchestrator.runs.html_report.chart_data import History

    core = build_core(run.spec)
    statistics = TrainingStatistics(ProgressTracker(run.verb.goal(run.spec)), History())
    if point.state is not None:
        statistics.progress = decode_statistics(point.statistics, ProgressTracker)
        statistics.history = History.decode(point.statistics)
        load_snapshot(core, point)
    # The snapshot's own record tells whether the engine stopped cleanly.
    was_last = point.state is not None and isinstance(next(run.journal.records(point.since - 1)), Snapshot)
    for record in drop_retried_failures(run.journal.records(point.since - was_last), continuing=True):
        if isinstance(record, EventBatch):
            statistics.observe(record, replay_batch(core, record, point.code or run.started.code))
        else:
            statistics.history.summary.failovers.observe_record(record)
    return statistics

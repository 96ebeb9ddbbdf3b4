"""Chart data accumulated from a run's journal: metrics, rounds and worker activity."""

from __future__ import annotations

from dataclasses import dataclass, field
from pathlib import Path

from ripieno.orchestrator.core.records import CONTROL, WORKER, Actions, Counts, EventBatch, Joined, Left
from ripieno.orchestrator.html_report.downsampling import Curve, Point
from ripieno.orchestrator.html_report.worker_timeline import Timeline
from ripieno.orchestrator.replay.live_journal_reader import JournalFollower
from ripieno.orchestrator.replay.recorded_run import read_run
from ripieno.orchestrator.result_files.timing_charts import RoundMeans
from ripieno.orchestrator.strategies.worker_metrics import HOOK_PREFIXES
from ripieno.orchestrator.summary.result_classifier import ResultClassifier

EVALUATION_PREFIXES = ("test_", "validation_")
"""Prefixes of evaluation metrics."""

ENTROPY = "entropy/"
"""Prefix of the policy entropy metrics."""

PLOTTED_PREFIXES = (*EVALUATION_PREFIXES, ENTROPY, *HOOK_PREFIXES)


@dataclass(slots=True)
class History:
    """Chart data of one run. Memory does not grow with the length of the run.

    Attributes:
        started_s: Start of the first round, or None before it. The timeline's clock starts there, to omit start-up.
        curves: The loss, evaluation metrics, policy entropies and the hooks' metrics.
        newest: Latest value of each metric.
        connected: Each worker's (joined, left) intervals. `left` is inf while it is connected.
    """

    elapsed_s: float = 0.0
    started_s: float | None = None
    curves: dict[str, Curve] = field(default_factory=dict)
    newest: dict[str, float] = field(default_factory=dict)
    rounds: RoundMeans = field(default_factory=RoundMeans)
    timeline: Timeline = field(default_factory=Timeline)
    connected: dict[str, list[tuple[float, float]]] = field(default_factory=dict)
    _classifier: ResultClassifier = field(default_factory=ResultClassifier)

    def observe(self, batch: EventBatch, actions: Actions) -> None:
        """Process one event batch; see `Observer`."""
        now_s = self.elapsed_s = batch.now_s
        if self.started_s is None and any(assignment.work.counts is Counts.QUORUM for assignment in actions.submit):
            self.started_s = now_s
        timeline_s = 0.0 if self.started_s is None else now_s - self.started_s
        self.timeline.extend_to(timeline_s)
        for event in batch.events:
            if isinstance(event, Joined) and event.role == WORKER:
                self.connected.setdefault(event.worker, []).append((now_s, float("inf")))
            elif isinstance(event, Left) and event.worker in self.connected:
                joined_s, _ = self.connected[event.worker].pop()
                self.connected[event.worker].append((joined_s, now_s))
        for answer in self._classifier.answers(batch, actions):
            if answer.worker in self.connected and answer.counts not in (Counts.TRANSFER, *CONTROL):
                start_s, is_counted = timeline_s - answer.round_trip_s, answer.counts is Counts.QUORUM
                self.timeline.add(answer.worker, start_s, timeline_s, answer.verdict, is_counted=is_counted)
        for row in actions.rows:
            self.newest.update(row.metrics)
            for name, value in row.metrics.items():
                if name == "loss" or name.startswith(PLOTTED_PREFIXES):
                    self.curves.setdefault(name, Curve()).add(Point(now_s, value, row.step))
        for closed in actions.closed:
            self.rounds.add(closed.closed_s, closed.closed_s - closed.opened_s, closed.wait_for, closed.present)


def read_history(folder: Path) -> JournalFollower[History]:
    """Read a run's journal up to its end or failure. Errors and cost are those of `explain.decisions`."""
    follower = JournalFollower(read_run(folder), History)
    follower.read_new_records()
    return follower

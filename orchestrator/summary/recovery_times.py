"""Recovery times after the loss of a worker, the aggregator or the engine. Pure."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from datetime import datetime

from ripieno.orchestrator.core.records import WORKER, Actions, Cause, Counts, EventBatch, Joined, Left
from ripieno.orchestrator.journal.records import Ended, Record, Resumed, Snapshot, Started
from ripieno.orchestrator.summary.result_classifier import Answer, Verdict


@dataclass(slots=True)
class Failovers:
    """Duration of each failover, in order.

    Attributes:
        worker_s: From detecting a worker's loss until it or its replacement delivered a result in time.
        aggregator_s: From detecting the aggregator's loss until the next round closed.
        engine_s: From a killed engine's last journal entry until the first round closed after resuming. Includes the
            time before anyone resumed the run.
        left: Workers lost for any reason other than the engine's own exit.
        replaced: Workers that joined in place of a lost one.
    """

    worker_s: list[float] = field(default_factory=list)
    aggregator_s: list[float] = field(default_factory=list)
    engine_s: list[float] = field(default_factory=list)
    left: int = 0
    replaced: int = 0
    _roles: dict[str, str] = field(default_factory=dict)
    _lost_s: dict[str, float] = field(default_factory=dict)  # loss time by worker, oldest first
    _returning_s: dict[str, float] = field(default_factory=dict)  # replacement worker -> time of the original loss
    _aggregator_lost_s: float | None = None
    _now_s: float = 0.0
    _zero_s: float | None = None  # Unix time at which the run's clock would have been 0
    _batches: int = 0
    _stopped: bool = False  # the engine stopped cleanly, after a snapshot or at the run's end
    _down_since_s: float | None = None

    def observe_record(self, record: Record) -> None:
        """Process a journal record other than an event batch; those go to `observe`."""
        if isinstance(record, Snapshot):
            self._stopped = record.batches == self._batches
        elif isinstance(record, Ended):
            self._stopped = True
        elif isinstance(record, Started):
            self._zero_s = datetime.fromisoformat(record.started_at).timestamp()
        elif isinstance(record, Resumed):
            resumed_s = datetime.fromisoformat(record.resumed_at).timestamp() - self._now_s
            if self._zero_s is not None and not self._stopped:
                self._down_since_s = max(0.0, resumed_s - self._zero_s) - self._now_s
            self._zero_s = resumed_s

    def observe(self, batch: EventBatch, actions: Actions, answers: Sequence[Answer]) -> None:
        """Process one event batch and its results as classified by `ResultClassifier`."""
        self._now_s, self._stopped = batch.now_s, False
        self._batches += 1
        for event in batch.events:
            if isinstance(event, Left):
                self._leave(event, batch.now_s)
            elif isinstance(event, Joined):
                self._join(event)
        if self._returning_s:
            for answer in answers:
                if answer.counts is Counts.QUORUM and answer.verdict is Verdict.IN_TIME:
                    self._record_return(answer.worker, batch.now_s)
        if actions.closed:
            if self._aggregator_lost_s is not None:
                self.aggregator_s.append(batch.now_s - self._aggregator_lost_s)
                self._aggregator_lost_s = None
            if self._down_since_s is not None:
                self.engine_s.append(self._down_since_s + batch.now_s)
                self._down_since_s = None

    def _leave(self, left: Left, now_s: float) -> None:
        role = self._roles.pop(left.worker, WORKER)
        if left.cause is Cause.PREEMPTED:  # stopped with its engine, or scaled down
            self._returning_s.pop(left.worker, None)
        elif role == WORKER:
            self.left += 1
            self._lost_s[left.worker] = self._returning_s.pop(left.worker, now_s)
        else:
            self._aggregator_lost_s = now_s if self._aggregator_lost_s is None else self._aggregator_lost_s

    def _join(self, joined: Joined) -> None:
        self._roles[joined.worker] = joined.role
        if joined.role == WORKER and self._lost_s:
            instead_of = joined.worker if joined.worker in self._lost_s else next(iter(self._lost_s))
            self._returning_s[joined.worker] = self._lost_s.pop(instead_of)
            self.replaced += 1

    def _record_return(self, worker: str, now_s: float) -> None:
        if worker in self._returning_s:
            self.worker_s.append(now_s - self._returning_s.pop(worker))

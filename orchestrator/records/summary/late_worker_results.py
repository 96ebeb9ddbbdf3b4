"""Classification of each worker result as in time, late or failed. Pure."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from enum import StrEnum
from math import ceil
from typing import NamedTuple

from ripieno.orchestrator.engine.core.messages import (
    FAILED_BLOCK,
    Actions,
    Cause,
    Counts,
    EventBatch,
    GradientTimes,
    Late,
    Result,
)

QUANTILES = (0.5, 0.9, 0.99)


class Verdict(StrEnum):
    """Classification of one dispatched work item."""

    IN_TIME = "in time"
    LATE = "late"  # arrived after the quorum was met, or was interrupted
    FAILED = "failed"


class Answer(NamedTuple):
    """The end of one assignment. `round_trip_s` runs from dispatch to result; `cause` is the failure, or None.

    One from a lease stands for `results` gradients that took `total_s`, the last of which ended `age_s` ago.
    """

    worker: str
    work_id: int
    round: int
    counts: Counts
    round_trip_s: float
    verdict: Verdict
    cause: Cause | None
    total_s: float = 0.0
    results: int = 1
    age_s: float = 0.0


LEASED_ID = 1 << 62
"""Stands for the work id of a gradient under a lease."""

FIRST_WORK_IDS = (0, -1)
"""Ids of the strategy's first work item and of the first worker setup item."""


class _Outstanding(NamedTuple):
    attempt: int
    worker: str
    round: int
    counts: Counts
    late: Late
    dispatched_s: float


@dataclass(slots=True)
class ResultClassifier:
    """Classifier of results, which can start at any event batch of a run.

    Attributes:
        repeats: Results of attempts that were not outstanding: duplicates, or abandoned attempts.
        unknown: Results of work that may have been dispatched before observation began. 0 if it began at the start.

    Cost: about 4 µs per result. Memory grows with outstanding work, not with the length of the run.
    """

    repeats: int = 0
    retried: int = 0
    unknown: int = 0
    saw_first_work: bool = False
    _outstanding: dict[int, _Outstanding] = field(default_factory=dict)
    _by_round: dict[int, set[int]] = field(default_factory=dict)  # outstanding, quorum not yet met
    _late: set[int] = field(default_factory=set)  # outstanding, quorum already met
    _behind: list[str] = field(default_factory=list)  # workers that the latest lease left with a late gradient

    def answers(self, batch: EventBatch, actions: Actions) -> list[Answer]:
        """Return the classified results of this event batch, in arrival order."""
        answers = [
            answer for event in batch.events if type(event) is Result and (answer := self._classify(event)) is not None
        ]
        if actions.leased:
            self._behind = [times.worker for times in actions.leased if not times.gradients]
            answers += [_convert_times(times, batch.now_s) for times in actions.leased if times.gradients]
        for completed in actions.completed:
            work = completed.work
            if work.counts is Counts.QUORUM and work.late is not Late.KEEP and completed.result.failure is None:
                self._late |= self._by_round.pop(work.round, set())
        for work, worker, attempt in actions.submit:
            self.saw_first_work |= work.id in FIRST_WORK_IDS and attempt == 1
            self.retried += attempt > 1
            self._outstanding[work.id] = _Outstanding(attempt, worker, work.round, work.counts, work.late, batch.now_s)
            if work.counts is Counts.QUORUM and work.late is not Late.KEEP:
                self._by_round.setdefault(work.round, set()).add(work.id)
        return answers

    @property
    def awaited(self) -> bool:
        """True if the run is waiting for any outstanding work item."""
        return len(self._outstanding) > len(self._late)

    def overdue(self) -> Iterator[str]:
        """Yield the worker of each work item that is still outstanding after its quorum was met."""
        yield from self._behind
        for work_id in self._late:
            yield self._outstanding[work_id].worker

    def _classify(self, result: Result) -> Answer | None:
        out = self._outstanding.get(result.work_id)
        if out is None or out.attempt != result.attempt:
            if self.saw_first_work:
                self.repeats += 1
            else:
                self.unknown += 1
            return None
        del self._outstanding[result.work_id]
        late = result.work_id in self._late
        self._late.discard(result.work_id)
        if (ids := self._by_round.get(out.round)) is not None:
            ids.discard(result.work_id)
            if not ids:
                del self._by_round[out.round]
        cause = None if result.failure is None else result.failure.cause
        if cause is Cause.CANCELLED or (late and cause is None):
            verdict, cause = Verdict.LATE, None
        else:
            verdict = Verdict.IN_TIME if cause is None else Verdict.FAILED
        if FAILED_BLOCK in result.metrics:  # one gradient of a lease
            return Answer(out.worker, result.work_id, out.round, Counts.QUORUM, 0.0, verdict, cause)
        elapsed_s = max(0.0, result.received_s - out.dispatched_s)
        return Answer(out.worker, result.work_id, out.round, out.counts, elapsed_s, verdict, cause, elapsed_s)


def _convert_times(times: GradientTimes, now_s: float) -> Answer:
    verdict, totals = Verdict.LATE if times.is_late else Verdict.IN_TIME, (times.total_s, times.gradients)
    return Answer(
        times.worker,
        LEASED_ID,
        times.round,
        Counts.QUORUM,
        times.duration_s,
        verdict,
        None,
        *totals,
        now_s - times.ended_s,
    )


def compute_quantiles(values: Iterable[float]) -> tuple[float, ...]:
    """Return the nearest-rank `QUANTILES` of the values, or () if there are none."""
    ordered = sorted(values)
    return tuple(ordered[ceil(share * len(ordered)) - 1] for share in QUANTILES) if ordered else ()

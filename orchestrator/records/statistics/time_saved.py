"""The time that a run would have taken if every step had waited for all workers. Pure, in bounded memory."""

from __future__ import annotations

from bisect import bisect
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from math import inf
from typing import Any

from ripieno.orchestrator.engine.core.messages import (
    RETRY,
    Actions,
    ClosedRound,
    Counts,
    EventBatch,
    GradientTimes,
    Left,
    Result,
)
from ripieno.orchestrator.engine.core.quorum_config_requirements import Need
from ripieno.orchestrator.records.summary.late_worker_results import LEASED_ID
from ripieno.orchestrator.records.summary.run_outcome_types import TimeSaved
from ripieno.orchestrator.records.summary.worker_timings import GRADIENTS, STOPPED
from ripieno.orchestrator.spec import Spec

WINDOW = 32
"""Rounds that are evaluated together. As many again are kept, so that their late gradients can still arrive."""

NEIGHBORS, OUTLIER = 2, 8.0
WEIGHT = 0.2  # of the newest value in a moving average


@dataclass(slots=True)
class FullQuorumEstimate:
    """Compares each round with the longest time that any worker took for a new batch in it.

    Retries are left out, because waiting for all computes each batch once. A worker without a new batch in a round is
    given one of its times from nearby rounds. Transfers and the round's tail are at most as long as in rounds that
    did wait for all, where no late worker competed for the links.

    Attributes:
        totals: Seconds of the evaluated rounds: as they were, if each had waited for all, and for the same data.
        rounds: The rounds that are not evaluated yet.
        times_s: The recent gradient times of each worker, by round.
        running: The worker, round and dispatch time of each gradient of a new batch, by work id.
        batches: The batch of each gradient of the open round. Those left at its end join `discarded` until used.
        spans: The first and last round of each worker.
        passes_s: Total forward and backward time of the gradients that were reported before their backward pass.
    """

    totals: tuple[float, float, float] = (0.0, 0.0, 0.0)
    rounds: list[ClosedRound] = field(default_factory=list)
    times_s: dict[str, dict[int, float]] = field(default_factory=dict)
    running: dict[int, tuple[str, int, float]] = field(default_factory=dict)
    spans: dict[str, tuple[int, float]] = field(default_factory=dict)
    transfers_s: dict[str, float] = field(default_factory=dict)
    full_transfers_s: dict[str, float] = field(default_factory=dict)
    full_tail_s: float = inf
    forward_s: dict[int, float] = field(default_factory=dict)
    passes_s: tuple[float, float] = (0.0, 0.0)
    cut_short: set[str] = field(default_factory=set)
    batches: dict[int, str] = field(default_factory=dict)
    discarded: set[str] = field(default_factory=set)
    now_s: float = 0.0

    def observe(self, batch: EventBatch, actions: Actions) -> None:
        if actions.leased or LEASED_ID not in self.running:  # only a lease can tell that its gradient is still running
            self.now_s = batch.now_s
        for event in batch.events:
            if isinstance(event, Result) and event.work_id in self.running:
                self._record_result(event)
            elif isinstance(event, Left) and event.worker in self.spans:
                self.spans[event.worker] = self.spans[event.worker][0], self.rounds[-1].round if self.rounds else 0
        for work, result, _ in actions.completed:
            if (name := self.batches.pop(work.id, "")) and result.failure is None:
                self.discarded.discard(name)
            own: Any = work.params["own"] if work.kind == "reduce" else ()
            for position, work_id in own:
                if (backward_s := result.metrics.get(f"backward_s.{position}")) and work_id in self.forward_s:
                    self.passes_s = self.passes_s[0] + self.forward_s[work_id], self.passes_s[1] + backward_s
        if actions.leased:
            self._record_lease(actions.leased, actions.closed[0].round if actions.closed else 0)
        for closed in actions.closed:
            self._record_round(closed)
        for work, worker, _ in actions.submit:
            if work.counts is Counts.QUORUM and work.kind in GRADIENTS:
                self.spans[worker] = self.spans.get(worker, (work.round,))[0], inf
                self.batches[work.id] = name = (
                    f"{work.params['epoch']} {work.params['block']}" if "block" in work.params else ""
                )
                if RETRY not in work.params and name not in self.discarded:
                    self.running[work.id] = worker, work.round, batch.now_s

    @property
    def backward_ratio(self) -> float:
        """The time of an overlapped backward pass over that of its forward pass; 0 if none has overlapped."""
        return self.passes_s[1] / (self.passes_s[0] or 1.0)

    def estimate(self) -> TimeSaved | None:
        """Return the estimate for the rounds so far, or None if there are none."""
        if not self.rounds:
            return None
        actual_s, full_s, same_data_s = self._add_to_totals(self.rounds)
        unfinished = self.cut_short | self._find_unfinished().keys()
        return TimeSaved(full_s, actual_s, same_data_s, len(self.spans), len(unfinished))

    def _record_result(self, result: Result) -> None:
        worker, number, dispatched_s = self.running.pop(result.work_id)
        duration_s, times_s = result.received_s - dispatched_s, self.times_s.setdefault(worker, {})
        if result.failure is None:
            self.forward_s[result.work_id] = result.computed_s
            transfer_s = self.transfers_s[worker] = max(duration_s - result.computed_s, 0.0)
            duration_s -= max(transfer_s - self.full_transfers_s.get(worker, inf), 0.0)
        elif result.failure.cause in STOPPED and duration_s > max(times_s.values(), default=0.0):
            self.cut_short.add(worker)
        else:
            return
        times_s[max(number, self.rounds[0].round) if self.rounds else number] = duration_s

    def _record_lease(self, leased: Sequence[GradientTimes], first_round: int) -> None:
        self.running = {}
        for times in leased:
            self.spans[times.worker] = self.spans.get(times.worker, (first_round,))[0], inf
            if not times.gradients:
                self.running[LEASED_ID + len(self.running)] = (
                    times.worker,
                    times.round,
                    times.ended_s - times.duration_s,
                )
            elif not times.is_retry:
                number = max(times.round, self.rounds[0].round if self.rounds else 0)
                self.times_s.setdefault(times.worker, {})[number] = times.duration_s
            if times.backward_s:
                self.passes_s = self.passes_s[0] + times.duration_s, self.passes_s[1] + times.backward_s

    def _record_round(self, closed: ClosedRound) -> None:
        if not self.spans:
            return
        self.rounds.append(closed)
        self.forward_s.clear()
        self.discarded.update(filter(None, self.batches.values()))
        self.batches.clear()
        if closed.arrived >= closed.present:
            self.full_tail_s = _blend(self.full_tail_s, closed.closed_s - closed.met_s)
            for worker, transfer_s in self.transfers_s.items():
                self.full_transfers_s[worker] = _blend(self.full_transfers_s.get(worker, inf), transfer_s)
        if len(self.rounds) == 2 * WINDOW:
            self.totals, self.rounds = self._add_to_totals(self.rounds[:WINDOW]), self.rounds[WINDOW:]
            for times_s in self.times_s.values():
                for number in [number for number in sorted(times_s) if number < self.rounds[0].round][:-NEIGHBORS]:
                    del times_s[number]

    def _find_unfinished(self) -> dict[str, tuple[int, float]]:
        """Return the round and age of each running gradient that is older than its worker's recent ones took."""
        return {
            worker: (max(number, self.rounds[0].round), self.now_s - since_s)
            for worker, number, since_s in self.running.values()
            if self.now_s - since_s > max(self.times_s.get(worker, {}).values(), default=0.0)
        }

    def _add_to_totals(self, rounds: Sequence[ClosedRound]) -> tuple[float, float, float]:
        times_s = {worker: dict(by_round) for worker, by_round in self.times_s.items() if by_round}
        for worker, (number, age_s) in self._find_unfinished().items():
            if rounds is self.rounds or worker not in times_s:  # otherwise it is counted when it ends
                times_s.setdefault(worker, {})[number] = age_s
        numbers = {worker: sorted(by_round) for worker, by_round in times_s.items()}
        ratio = self.backward_ratio
        actual_s, full_s, is_clean = sum(closed.closed_s - closed.opened_s for closed in rounds), 0.0, True
        for closed in rounds:
            after_clean, is_clean = is_clean, closed.arrived >= closed.present
            if after_clean and is_clean:
                full_s += closed.closed_s - closed.opened_s
                continue
            present = (name for name in times_s if self.spans[name][0] <= closed.round <= self.spans[name][1])
            slowest_s = max((_look_up(times_s[name], numbers[name], closed.round) for name in present), default=0.0)
            tail_s = min(closed.closed_s - closed.met_s, inf if ratio else self.full_tail_s)
            full_s += slowest_s + max(ratio * slowest_s, tail_s)
        used = sum(min(closed.arrived / closed.present, 1.0) for closed in rounds) / len(rounds)
        return self.totals[0] + actual_s, self.totals[1] + full_s, self.totals[2] + used * full_s


def estimate_time_saved(spec: Spec, observed: FullQuorumEstimate) -> TimeSaved | None:
    """Return a run's estimate. None if slow workers were interrupted, or had no one batch per step."""
    if (train := spec.train) is None:
        return observed.estimate()
    interrupted = train.late == "interrupt" or Need.PARTS in train.quorum.needs
    return None if interrupted or train.fixed_gradients or train.overlap else observed.estimate()


def _blend(mean: float, value: float) -> float:
    return value if mean == inf else mean + WEIGHT * (value - mean)


def _look_up(times_s: Mapping[int, float], numbers: Sequence[int], number: int) -> float:
    """Return a worker's time in a round, or else one from nearby rounds. A single stall is not repeated."""
    if number in times_s:
        return times_s[number]
    index = bisect(numbers, number)
    nearby_s = sorted(times_s[other] for other in numbers[max(index - NEIGHBORS, 0) : index + NEIGHBORS])
    if len(nearby_s) > 1 and nearby_s[-1] > OUTLIER * nearby_s[-2]:
        nearby_s.pop()
    return nearby_s[number % len(nearby_s)]

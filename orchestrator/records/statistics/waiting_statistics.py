"""The causes of a run's waiting time, and each worker's speed, accumulated from event batches. Pure."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from statistics import median_low
from typing import Any

from ripieno.orchestrator.engine.core.messages import (
    COST,
    LOADING,
    RESIDENT,
    Actions,
    Counts,
    EventBatch,
    GradientTimes,
    Result,
    StepEnd,
)
from ripieno.orchestrator.records.statistics.waiting_causes import (
    MIN_STEPS,
    RECORDS_PER_STEP,
    TOLERANCE,
    RankStep,
    WaitingTime,
    attribute_step,
    find_step_end,
)
from ripieno.orchestrator.records.summary.worker_timings import GRADIENTS

WINDOW = 16
"""The number of a worker's latest gradients that decide whether it is slow."""

COST_WEIGHT = 0.1  # of the newest cost in the moving average


@dataclass(slots=True)
class WorkerSpeed:
    """The times of one worker's gradients, including late ones.

    Attributes:
        paces: The compute time per cost of the latest.
        seen: The number of the run's steps when it was last timed.
        cost: The total cost of its gradients under leases; 0 if they have none.
    """

    paces: list[float] = field(default_factory=list)
    gradients: int = 0
    busy_s: float = 0.0
    seen: int = 0
    cost: float = 0.0


@dataclass(slots=True)
class WaitingStatistics:
    """Explains each step by the worker that ended it. A skipped worker makes nobody wait, but its speed is recorded.

    Attributes:
        steps: The number of steps that were timed.
        steps_s: Their total time.
        busy_s: The part of it in which their last workers loaded or computed.
        used: The number of their gradients.
        has_costs, has_loading: The workers measure the size of their batches, and the time to load them.

    Cost: Under a lease, the time per step does not grow with the workers. Memory is bounded for a given number of them.
    """

    steps: int = 0
    steps_s: float = 0.0
    busy_s: float = 0.0
    used: int = 0
    has_costs: bool = False
    has_loading: bool = False
    workers: dict[str, WorkerSpeed] = field(default_factory=dict)
    _explained: WaitingTime = field(default_factory=WaitingTime)
    _pending: list[StepEnd] = field(default_factory=list)
    _mean_cost: float = 1.0  # stands for the cost of a gradient that has none
    _overlaps: dict[int, bool] = field(default_factory=dict)  # by the work id of each running gradient
    _reported: set[int] = field(default_factory=set)  # the open step's gradients that came before their backward pass

    def observe(self, batch: EventBatch, actions: Actions, backward_ratio: float) -> None:
        """Process one event batch. `backward_ratio` is an overlapped backward pass's time over its forward pass's."""
        for event in batch.events:
            if isinstance(event, Result) and event.work_id in self._overlaps:
                self._add_result(event, backward_ratio)
        for times in actions.leased:
            if times.gradients:
                self._add_times(times, backward_ratio)
        self.used += sum(times.gradients for times in actions.leased if not times.is_late)
        for end in (*actions.step_ends, *self._find_step_ends(actions, backward_ratio)):
            self.steps += 1
            self.busy_s += end.compute_s + end.loading_s
            self._pending.append(end)
        if self.steps:
            self.steps_s += sum(closed.closed_s - closed.opened_s for closed in actions.closed)
        for work, _, _ in actions.submit:
            if work.counts is Counts.QUORUM and work.kind in GRADIENTS:
                resident: Any = work.params.get(RESIDENT, {})
                self._overlaps[work.id] = bool(resident.get("overlap"))
        # With many workers, each one is timed only in some steps.
        if len(self._pending) >= WINDOW * max(1, len(self.workers) // (2 * RECORDS_PER_STEP)):
            self._explained = self.attribute()
            self._pending = []

    def attribute(self) -> WaitingTime:
        """Return the waiting time of all steps so far."""
        usual, lasting = self.find_paces()
        total = self._explained
        for end in self._pending:
            last = RankStep(end.cost, end.compute_s, end.loading_s)
            mean = RankStep(end.mean_cost, end.mean_compute_s)
            total += attribute_step(last, mean, lasting.get(end.worker, usual), usual, has_slow=bool(lasting))
        return total

    def find_paces(self) -> tuple[float, Mapping[str, float]]:
        """Return the median worker's pace, and that of each one that is slower in three quarters of its gradients."""
        recent = {name: sorted(worker.paces) for name, worker in self.workers.items()}
        usual = median_low([median_low(paces) for paces in recent.values()] or [0.0])
        lasting = {
            name: median_low(paces)
            for name, paces in recent.items()
            if len(paces) >= MIN_STEPS and paces[(len(paces) - 1) // 4] > TOLERANCE * usual
        }
        return usual, lasting

    def has_slow_worker(self, ratio: float) -> bool:
        """Return whether a worker takes this multiple of the median worker's time, both lately and over the run."""
        usual, lasting = self.find_paces()
        means_s = {name: worker.busy_s / worker.gradients for name, worker in self.workers.items()}
        usual_s = median_low(list(means_s.values()) or [0.0])
        return any(pace >= ratio * usual and means_s[name] >= ratio * usual_s for name, pace in lasting.items())

    def list_gradient_times(self, count: int) -> Sequence[float]:
        """Return the mean time per gradient of the `count` workers that were timed last."""
        latest = sorted(self.workers.values(), key=lambda worker: -worker.seen)[:count]
        return [worker.busy_s / worker.gradients for worker in latest]

    def _find_step_ends(self, actions: Actions, backward_ratio: float) -> Iterator[StepEnd]:
        """Yield the end of the step, if the engine has counted its gradients itself."""
        gradients = [
            (result.worker, result.computed_s * (1 + backward_ratio * (work.id in self._reported)), result.metrics)
            for work, result, _ in actions.completed
            if work.counts is Counts.QUORUM and work.kind in GRADIENTS and result.failure is None
        ]
        if (end := find_step_end(gradients)) is not None:
            self.used += len(gradients)
            self._reported.clear()
            yield end

    def _add_result(self, result: Result, backward_ratio: float) -> None:
        overlaps = self._overlaps.pop(result.work_id)
        if result.failure is not None:
            return
        if overlaps:
            self._reported.add(result.work_id)
        busy_s = result.computed_s * (1 + backward_ratio * overlaps)
        worker = self._add_pace(result.worker, busy_s, result.metrics.get(COST, 0.0), result.metrics.get(LOADING, 0.0))
        worker.gradients += 1
        worker.busy_s += busy_s

    def _add_times(self, times: GradientTimes, backward_ratio: float) -> None:
        stretch = 1 + backward_ratio * (times.is_late and not times.backward_s)  # its backward pass was left out
        worker = self._add_pace(
            times.worker, times.duration_s * stretch + times.backward_s, times.cost, times.loading_s
        )
        worker.gradients += times.gradients
        worker.cost += times.gradients * times.cost
        worker.busy_s += times.total_s * stretch + times.after_count_s

    def _add_pace(self, name: str, busy_s: float, cost: float, loading_s: float) -> WorkerSpeed:
        if cost:
            self._mean_cost += (cost - self._mean_cost) * (COST_WEIGHT if self.has_costs else 1.0)
            self.has_costs = True
        self.has_loading |= loading_s > 0
        worker = self.workers.get(name)
        if worker is None:
            worker = self.workers[name] = WorkerSpeed()
        worker.paces.append(max(busy_s - loading_s, 0.0) / (cost or self._mean_cost))
        del worker.paces[:-WINDOW]
        worker.seen = self.steps
        return worker

"""Accumulator of all summary statistics of a run."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from datetime import datetime
from statistics import fmean

from ripieno.orchestrator.engine.core.messages import (
    LEASE,
    NODE,
    WORKER,
    Actions,
    Cause,
    Counts,
    EventBatch,
    Joined,
    Left,
    Result,
)
from ripieno.orchestrator.engine.outcomes.outcome_records import EngineStart
from ripieno.orchestrator.records.statistics.time_saved import FullQuorumEstimate
from ripieno.orchestrator.records.statistics.waiting_statistics import WaitingStatistics
from ripieno.orchestrator.records.summary.late_worker_results import (
    Answer,
    ResultClassifier,
    Verdict,
    compute_quantiles,
)
from ripieno.orchestrator.records.summary.run_outcome_types import Faults, TimeSaved, WorkerStats

MAX_POINTS = 400
MAX_ROUND_TRIPS = 512  # per worker, for its quantiles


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
    _down_since_s: float | None = None
    _by_rank: bool = False

    def observe_start(self, start: EngineStart) -> None:
        zero_s = datetime.fromisoformat(start.started_at).timestamp() - self._now_s
        if self._zero_s is not None and start.follows_kill:
            self._down_since_s = max(0.0, zero_s - self._zero_s) - self._now_s
        self._zero_s = zero_s

    def observe(self, batch: EventBatch, actions: Actions, answers: Sequence[Answer]) -> None:
        """Process one event batch and its results as classified by `ResultClassifier`."""
        self._now_s = batch.now_s
        for event in batch.events:
            if isinstance(event, Left):
                self._leave(event, batch.now_s)
            elif isinstance(event, Joined):
                self._join(event)
        if self._returning_s:
            for answer in answers:
                if answer.counts is Counts.QUORUM and answer.verdict is Verdict.IN_TIME:
                    self._record_return(answer.worker, batch.now_s - answer.age_s)
        if actions.closed:
            if self._aggregator_lost_s is not None:
                self.aggregator_s.append(batch.now_s - self._aggregator_lost_s)
                self._aggregator_lost_s = None
            if self._down_since_s is not None:
                self.engine_s.append(self._down_since_s + batch.now_s)
                self._down_since_s = None

    def _leave(self, left: Left, now_s: float) -> None:
        role = self._roles.pop(left.worker, WORKER)
        if left.cause is Cause.PREEMPTED or role == NODE:  # stopped with its engine, scaled down, or counted by rank
            self._returning_s.pop(left.worker, None)
        elif role == WORKER:
            self.left += 1
            self._lost_s[left.worker] = self._returning_s.pop(left.worker, now_s)
        else:
            self._aggregator_lost_s = now_s if self._aggregator_lost_s is None else self._aggregator_lost_s

    def _join(self, joined: Joined) -> None:
        self._roles[joined.worker] = WORKER if joined.computes else joined.role
        if joined.node:
            self._roles[joined.node], self._by_rank = NODE, True
        elif self._by_rank:
            self._roles[joined.worker] = NODE
        if self._roles[joined.worker] == WORKER and self._lost_s:
            replaced = joined.worker if joined.worker in self._lost_s else next(iter(self._lost_s))
            self._returning_s[joined.worker] = self._lost_s.pop(replaced)
            self.replaced += 1

    def _record_return(self, worker: str, now_s: float) -> None:
        if worker in self._returning_s:
            self.worker_s.append(now_s - self._returning_s.pop(worker))


@dataclass(slots=True)
class Throughput:
    """Throughput accumulator.

    Attributes:
        samples: Samples used in optimizer steps.
        open_s: Time from the start of the first round to the end of the last.
        worker_s: That time summed over the connected workers.
    """

    samples: float = 0.0
    open_s: float = 0.0
    worker_s: float = 0.0
    _closed_s: float | None = None
    _flops: Mapping[str, float] = field(default_factory=dict)  # see `trainers.training.flops_and_latency`
    _peaks: dict[str, float] = field(default_factory=dict)  # peak FLOP/s by worker

    def observe(self, batch: EventBatch, actions: Actions) -> None:
        for event in batch.events:
            if isinstance(event, Result) and event.work_id < 0 and "rehearsed" in event.metrics:
                self._flops = event.metrics
                self._peaks[event.worker] = event.metrics.get("peak", 0.0)
        for closed in actions.closed:
            duration_s = closed.closed_s - (closed.opened_s if self._closed_s is None else self._closed_s)
            self.open_s += duration_s
            self.worker_s += duration_s * closed.present
            self._closed_s = closed.closed_s
        self.samples += sum(row.metrics.get("samples", 0.0) for row in actions.rows)

    @property
    def metrics(self) -> dict[str, float]:
        """Throughput metrics: `samples_per_s`, `tokens_per_s` for text, and `mfu` if every device's peak is known.

        MFU is the FLOPs of the results that were used, divided by the workers' peak 16-bit FLOPs.
        Source: Chowdhery et al. 2022, PaLM, arXiv:2204.02311, appendix B.
        """
        if not (self.samples and self.open_s):
            return {}
        metrics = {"samples_per_s": self.samples / self.open_s}
        if tokens := self._flops.get("tokens"):
            metrics["tokens_per_s"] = tokens * metrics["samples_per_s"]
        if (operations := self._flops.get("operations")) and all(self._peaks.values()):
            metrics["mfu"] = operations * self.samples / (fmean(self._peaks.values()) * self.worker_s)
        return metrics


@dataclass(slots=True)
class RoundMeans:
    """Means over groups of consecutive rounds. Groups grow with the run, so that there are at most `MAX_POINTS`."""

    count: int = 0
    _size: int = 1  # rounds in a full group
    _sums: list[list[float]] = field(default_factory=list)  # per group: rounds, then the arguments of `add`

    def add(self, closed_s: float, duration_s: float, waited_for: float, present: float) -> None:
        if self.count == MAX_POINTS * self._size:
            pairs = zip(self._sums[::2], self._sums[1::2], strict=True)
            self._sums, self._size = [list(map(sum, zip(*pair, strict=True))) for pair in pairs], 2 * self._size
        if self.count % self._size == 0:
            self._sums.append([0.0] * 5)
        self._sums[-1] = list(
            map(sum, zip(self._sums[-1], (1, closed_s, duration_s, waited_for, present), strict=True))
        )
        self.count += 1

    @property
    def columns(self) -> list[list[float]]:
        """For each argument of `add`, its mean in each group."""
        return [[sums[column] / sums[0] for sums in self._sums] for column in range(1, 5)]


@dataclass(slots=True)
class _Worker:
    joined_s: float
    answered: int = 0
    late: int = 0
    failed: int = 0
    ready_s: float | None = None
    round_trips_s: list[float] = field(default_factory=list)  # of every `stride`-th result
    stride: int = 1
    timed: int = 0

    def add_round_trip(self, duration_s: float) -> None:
        self.timed += 1
        if self.timed % self.stride == 0:
            self.round_trips_s.append(duration_s)
        if len(self.round_trips_s) == MAX_ROUND_TRIPS:
            self.round_trips_s, self.stride = self.round_trips_s[1::2], 2 * self.stride


@dataclass(slots=True)
class Summary:
    """Summary statistics, accumulated from event batches.

    Attributes:
        useful: Quorum results that were used.
        done: All quorum results.
        useful_s: Worker compute time, by the workers' clocks, spent on used results and evaluations.
        metrics: Latest value of each metric.
        measured: Run time and step of each of those values.
        closed: The end time, duration, quorum size and number of workers of the closed rounds.

    Cost: 6 µs (on a busy machine) per result. Memory is bounded for a given number of workers.
    """

    rounds: int = 0
    elapsed_s: float = 0.0
    useful: int = 0
    done: int = 0
    useful_s: float = 0.0
    metrics: dict[str, float] = field(default_factory=dict)
    measured: dict[str, tuple[float, int]] = field(default_factory=dict)
    speed: Throughput = field(default_factory=Throughput)
    time_saved: TimeSaved | None = None
    full_quorum: FullQuorumEstimate = field(default_factory=FullQuorumEstimate)
    failures: dict[str, int] = field(default_factory=dict)
    failovers: Failovers = field(default_factory=Failovers)
    classifier: ResultClassifier = field(default_factory=ResultClassifier)
    closed: RoundMeans = field(default_factory=RoundMeans)
    waiting: WaitingStatistics = field(default_factory=WaitingStatistics)
    _workers: dict[str, _Worker] = field(default_factory=dict)

    @property
    def goodput(self) -> float:
        """Fraction of quorum results that was used; 1 before the first result."""
        return self.useful / self.done if self.done else 1.0

    @property
    def useful_time(self) -> float:
        """Fraction of worker time, since each worker first joined, spent on results that were used."""
        worker_s = sum(self.elapsed_s - worker.joined_s for worker in self._workers.values())
        return min(1.0, self.useful_s / worker_s) if worker_s > 0 else 0.0

    @property
    def workers(self) -> tuple[WorkerStats, ...]:
        """Statistics of each worker, most often late first."""
        out = Counter(self.classifier.overdue())
        metrics = []
        for name, worker in self._workers.items():
            p50_s, p90_s, p99_s = compute_quantiles(worker.round_trips_s) or (None, None, None)
            late, ready_s = worker.late + out[name], worker.ready_s
            metrics.append(WorkerStats(name, worker.answered, late, worker.failed, p50_s, p90_s, p99_s, ready_s))
        return tuple(sorted(metrics, key=lambda worker: (-worker.late_share, -worker.late, worker.worker)))

    @property
    def faults(self) -> Faults:
        classifier, failovers = self.classifier, self.failovers
        return Faults(
            self.failures,
            classifier.retried,
            classifier.repeats,
            failovers.left,
            failovers.replaced,
            tuple(failovers.worker_s),
            tuple(failovers.aggregator_s),
            tuple(failovers.engine_s),
        )

    def observe(self, batch: EventBatch, actions: Actions) -> None:
        self.add(batch, actions)

    def observe_start(self, start: EngineStart) -> None:
        self.failovers.observe_start(start)

    def add(self, batch: EventBatch, actions: Actions) -> Sequence[Answer]:
        """Process one event batch, and return its classified results."""
        self.elapsed_s = batch.now_s
        self.speed.observe(batch, actions)
        self.full_quorum.observe(batch, actions)
        self.waiting.observe(batch, actions, self.full_quorum.backward_ratio)
        for event in batch.events:
            if isinstance(event, Joined) and event.computes:
                self._workers.pop(event.node, None)
                self._workers.setdefault(event.worker, _Worker(batch.now_s))
        answers = self.classifier.answers(batch, actions)
        for answer in answers:
            self._count(answer)
        self.failovers.observe(batch, actions, answers)
        for completed in actions.completed:
            if completed.result.failure is None and completed.result.worker in self._workers:
                self.useful += completed.work.counts is Counts.QUORUM
                self.useful_s += completed.result.computed_s * (completed.work.kind != LEASE)
        for times in (times for times in actions.leased if not times.is_late):
            self.useful += times.gradients
            self.useful_s += times.total_s + times.after_count_s
        for row in actions.rows:
            self.metrics.update(row.metrics)
            self.measured.update(dict.fromkeys(row.metrics, (batch.now_s, row.step)))
        self.rounds += len(actions.closed)
        for closed in actions.closed:
            round_s = closed.closed_s - closed.opened_s
            self.closed.add(closed.closed_s, round_s, closed.wait_for, closed.present)
        return answers

    def _count(self, answer: Answer) -> None:
        if answer.cause is not None:
            self.failures[answer.cause] = self.failures.get(answer.cause, 0) + 1
        elif answer.work_id < 0 and answer.worker in self._workers:
            self._workers[answer.worker].ready_s = answer.round_trip_s
        if answer.counts is not Counts.QUORUM:
            return
        self.done += answer.results
        worker = self._workers.get(answer.worker)
        if worker is None:
            worker = self._workers[answer.worker] = _Worker(self.elapsed_s)
        worker.answered += answer.results
        worker.late += answer.results * (answer.verdict is Verdict.LATE)
        worker.failed += answer.verdict is Verdict.FAILED
        if answer.verdict is not Verdict.FAILED:
            worker.add_round_trip(answer.round_trip_s)


def select_latest_metrics(metrics: Mapping[str, float]) -> dict[str, float]:
    """Select the latest loss and evaluation metrics, for a run that saved no model."""
    return {
        name: value for name, value in metrics.items() if name == "loss" or name.startswith(("test_", "validation_"))
    }

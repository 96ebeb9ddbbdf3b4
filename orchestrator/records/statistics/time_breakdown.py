"""Breakdown of a run's wall time, accumulated from event batches, and suggestions for reducing it. Pure."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from enum import StrEnum

from ripieno.orchestrator.engine.core.messages import CONTROL, Actions, Counts, EventBatch, Joined, Left, Result
from ripieno.orchestrator.records.statistics.run_statistics import Summary
from ripieno.orchestrator.records.summary.late_worker_results import Answer, Verdict
from ripieno.orchestrator.records.summary.run_outcome_types import WorkerStats
from ripieno.orchestrator.spec import Spec
from ripieno.orchestrator.text_formatting import format_seconds

MIN_SHARE, MIN_SECONDS = 0.15, 1.0
"""A part gets a suggestion only if it takes at least this share of the wall time, and this many seconds."""

LONGER_ROUND_HINTS = {
    "train": "Raise train.batch_size or train.local_steps so that workers compute more between transfers",
    "federate": "Raise federate.local.epochs so that clients compute more between transfers",
    "search": "Raise search.validate_every so that trials train longer between transfers",
}
EVALUATION_KEYS = {
    "train": "train.evaluate_every",
    "federate": "federate.evaluate_every",
    "search": "search.validate_every",
}


class TimeCategory(StrEnum):
    """Category of wall time. The values are keys in the output of `show --advice --json`."""

    START = "starting"
    USED = "computing what was used"
    UNUSED = "computing results that were late or failed"
    OTHERS = "waiting for slower workers"
    BETWEEN = "messages and steps between"
    EVALUATION = "evaluating"
    PAUSED = "too few workers"
    RECORD = "writing and recording the end"


@dataclass(slots=True)
class TimeBreakdown:
    """Time breakdown. Before the first round it is wall time; after that, the average over the connected workers.

    Attributes:
        summary: The run's clock, rounds and workers.
        started_s: Start of the first round, or None before it.
        answers: Number of results that were used.
        computed_s: Their total compute time.
        answered_s: Their total time from dispatch to arrival.
        waited_for: Sum of the closed rounds' quorum sizes.
        stepped_s: Total time of their aggregation steps.

    Cost: negligible beyond that of `Summary`.
    """

    summary: Summary = field(default_factory=Summary)
    started_s: float | None = None
    answers: int = 0
    computed_s: float = 0.0
    answered_s: float = 0.0
    waited_for: int = 0
    stepped_s: float = 0.0
    _paused_s: float = 0.0
    _workers_s: float = 0.0  # connected worker-seconds since the first round began
    # `_workers_s` by category.
    _uses_s: dict[TimeCategory, float] = field(default_factory=lambda: dict.fromkeys(TimeCategory, 0.0))
    _idle_since_s: float | None = None  # time since which all workers have been idle, or None
    _blocked_s: float = 0.0  # part of that idle time spent waiting for an evaluation on the aggregator
    _connected: set[str] = field(default_factory=set)
    _paused: bool = False

    def observe(self, batch: EventBatch, actions: Actions) -> None:
        """Process one event batch; see `Observer`."""
        if self.started_s is not None:
            passed_s = batch.now_s - self.summary.elapsed_s
            self._paused_s += passed_s * self._paused
            self._workers_s += passed_s * len(self._connected) * (not self._paused)
        self._paused = bool(actions.waiting)
        answers = self.summary.add(batch, actions)
        if self.started_s is not None:
            self._count(batch, answers)
        for event in batch.events:
            if isinstance(event, Joined) and event.computes:
                self._connected.discard(event.node)
                self._connected.add(event.worker)
            elif isinstance(event, Left):
                self._connected.discard(event.worker)
        for completed in actions.completed:
            if completed.work.counts is Counts.QUORUM and completed.result.failure is None:
                self._uses_s[TimeCategory.OTHERS] += max(0.0, batch.now_s - completed.result.received_s)
                self._idle_since_s, self._blocked_s = batch.now_s, 0.0
        if used := [times for times in actions.leased if not times.is_late]:
            waited_s = sum((c.met_s - c.opened_s) * min(c.arrived, len(self._connected)) for c in actions.closed)
            self._uses_s[TimeCategory.OTHERS] += max(0.0, waited_s - sum(times.total_s for times in used))
            self._uses_s[TimeCategory.USED] += sum(times.after_count_s for times in used)
        for closed in actions.closed:
            self.waited_for += closed.wait_for
            self.stepped_s += max(0.0, closed.closed_s - closed.met_s - self._blocked_s)
        if actions.starts_rounds:
            self._idle_since_s = None
            self.started_s = batch.now_s if self.started_s is None else self.started_s

    def seconds(self) -> Mapping[TimeCategory, float]:
        """Return the seconds per category. They sum to the wall time up to the last event batch."""
        started_s = self.summary.elapsed_s if self.started_s is None else self.started_s
        rounds_s = self.summary.elapsed_s - started_s - self._paused_s
        known_s = sum(self._uses_s.values())
        whole_s = max(self._workers_s, known_s) or 1.0
        shares = {**self._uses_s, TimeCategory.BETWEEN: whole_s - known_s}
        seconds = {use: rounds_s * share_s / whole_s for use, share_s in shares.items()}
        return {
            **seconds,
            TimeCategory.START: started_s + seconds[TimeCategory.START],
            TimeCategory.PAUSED: self._paused_s,
        }

    def _count(self, batch: EventBatch, answers: Sequence[Answer]) -> None:
        computed_s = {event.work_id: event.computed_s for event in batch.events if isinstance(event, Result)}
        for answer in answers:
            if answer.counts in (Counts.TRANSFER, *CONTROL):
                continue  # overlaps with the worker's other work
            if answer.worker not in self._connected:
                self._count_elsewhere(answer, batch.now_s)
            elif answer.counts is Counts.ASIDE:
                self._uses_s[TimeCategory.EVALUATION if answer.work_id >= 0 else TimeCategory.START] += (
                    answer.round_trip_s
                )
            elif answer.verdict is not Verdict.IN_TIME:
                self._uses_s[TimeCategory.UNUSED] += answer.total_s
            else:
                self._uses_s[TimeCategory.USED] += computed_s.get(answer.work_id, answer.total_s)
                self.answers += answer.results
                self.computed_s += computed_s.get(answer.work_id, answer.total_s)
                self.answered_s += answer.total_s

    def _count_elsewhere(self, answer: Answer, now_s: float) -> None:
        """Count an evaluation on the aggregator, which blocks every worker's next step."""
        if answer.counts is Counts.ASIDE and self._idle_since_s is not None:
            blocked_s = min(answer.round_trip_s, now_s - self._idle_since_s)
            self._uses_s[TimeCategory.EVALUATION] += blocked_s * len(self._connected)
            self._blocked_s, self._idle_since_s = self._blocked_s + blocked_s, now_s


def suggest_speedups(spec: Spec, spent: TimeBreakdown, uses_s: Mapping[TimeCategory, float]) -> Iterator[str]:
    """Yield a suggestion for each large part of the time, largest first.

    `uses_s` is the breakdown of `spent` plus the time after its last event batch.
    """
    threshold_s = max(MIN_SHARE * sum(uses_s.values()), MIN_SECONDS)
    for use, use_s in sorted(uses_s.items(), key=lambda item: -item[1]):
        if use_s >= threshold_s and (sentence := _suggest(use, spec, spent)):
            yield sentence


def _suggest(use: TimeCategory, spec: Spec, spent: TimeBreakdown) -> str:
    verb = spec.verb
    match use:
        case TimeCategory.START:
            return (
                "Start-up takes the same time however short the run is. To save that time, submit short runs to "
                "`ripieno controller --local`, which keeps Ray running."
            )
        case TimeCategory.UNUSED if spec.train is not None:
            return _suggest_fewer_workers(spent, len(spent.summary.workers))
        case TimeCategory.OTHERS:
            return _describe_straggler(spec, spent.summary.workers)
        case TimeCategory.BETWEEN if verb in LONGER_ROUND_HINTS:
            return _suggest_longer_rounds(spent, LONGER_ROUND_HINTS[verb])
        case TimeCategory.EVALUATION if verb in EVALUATION_KEYS:
            return f"Evaluation takes a large share of the time. Raise {EVALUATION_KEYS[verb]} to evaluate less often."
        case TimeCategory.PAUSED:
            return f"The run was paused for lack of workers. Lower {verb}.min_workers to continue with fewer workers."
        case TimeCategory.RECORD if spec.tracking.enabled:
            return "Uploading the model and artifacts to MLflow takes time. Set tracking.enabled=false to skip it."
    return ""


def _suggest_fewer_workers(spent: TimeBreakdown, workers: int) -> str:
    needed = max(1, round(spent.waited_for / max(spent.summary.rounds, 1)))
    if needed >= workers:
        return ""
    return (
        f"On average, a training step used the gradients of only {needed} of {workers} workers. Set "
        f"train.workers={needed} for a similar speed at lower cost, or train.quorum=full to use every gradient."
    )


def _suggest_longer_rounds(spent: TimeBreakdown, fix: str) -> str:
    if not (spent.answers and spent.summary.rounds):
        return ""
    computed_s = spent.computed_s / spent.answers
    carried_s = max(0.0, spent.answered_s / spent.answers - computed_s)
    return (
        f"On average, a worker computes a result in {format_seconds(computed_s)}, and transferring it takes "
        f"{format_seconds(carried_s)}. Combining the workers' results takes "
        f"{format_seconds(spent.stepped_s / spent.summary.rounds)}. {fix}."
    )


def _describe_straggler(spec: Spec, workers: Sequence[WorkerStats]) -> str:
    """Name the slowest worker and, if possible, how to avoid waiting for it."""
    timed = sorted((worker.p50_s, worker.worker) for worker in workers if worker.p50_s is not None)
    if not timed:
        return ""
    (middle_s, _), (slowest_s, slowest) = timed[(len(timed) - 1) // 2], timed[-1]
    fix = ""
    if spec.train is not None and spec.train.quorum.name == "full" and not spec.train.fixed_gradients:
        fix = " Set train.quorum=dynamic to stop waiting for stragglers when that is faster."
    return (
        f"{slowest} takes {format_seconds(slowest_s)} per result (such as a gradient); the median worker takes "
        f"{format_seconds(middle_s)}.{fix}"
    )

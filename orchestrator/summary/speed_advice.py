"""Suggestions for speeding up a run, based on its time breakdown. Pure."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence

from ripieno.orchestrator.formatting import format_seconds
from ripieno.orchestrator.spec import Spec
from ripieno.orchestrator.summary.outcome import WorkerStats
from ripieno.orchestrator.summary.time_breakdown import TimeBreakdown, TimeCategory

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


def suggest_speedups(
    spec: Spec, spent: TimeBreakdown, uses_s: Mapping[TimeCategory, float], workers: Sequence[WorkerStats]
) -> Iterator[str]:
    """Yield a suggestion for each large part of the time, largest first.

    `uses_s` is the breakdown of `spent` plus the time after its last event batch.
    """
    threshold_s = max(MIN_SHARE * sum(uses_s.values()), MIN_SECONDS)
    for use, use_s in sorted(uses_s.items(), key=lambda item: -item[1]):
        if use_s >= threshold_s and (sentence := _suggest(use, spec, spent, workers)):
            yield sentence


def _suggest(use: TimeCategory, spec: Spec, spent: TimeBreakdown, workers: Sequence[WorkerStats]) -> str:
    verb = spec.verb
    match use:
        case TimeCategory.START:
            return (
                "Every run pays the same start-up time. For many short runs, submit them to `ripieno controller "
                "--local`, which keeps Ray running."
            )
        case TimeCategory.UNUSED if spec.train is not None:
            return _suggest_fewer_workers(spent, len(workers))
        case TimeCategory.OTHERS:
            return _describe_straggler(spec, workers)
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
    needed = max(1, round(spent.waited_for / max(spent.rounds, 1)))
    if needed >= workers:
        return ""
    return (
        f"Rounds waited for {needed} of {workers} workers on average. Set train.workers={needed} for a similar speed "
        "at lower cost, or train.quorum=full to use every gradient."
    )


def _suggest_longer_rounds(spent: TimeBreakdown, fix: str) -> str:
    if not (spent.answers and spent.rounds):
        return ""
    computed_s = spent.computed_s / spent.answers
    carried_s = max(0.0, spent.answered_s / spent.answers - computed_s)
    return (
        f"A result takes {format_seconds(computed_s)} to compute and {format_seconds(carried_s)} to "
        "transfer, and the aggregation "
        f"step takes {format_seconds(spent.stepped_s / spent.rounds)}. {fix}."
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
        f"{slowest} takes {format_seconds(slowest_s)} per result; "
        f"the median worker takes {format_seconds(middle_s)}.{fix}"
    )

"""Checks of the results that sites send. The engine did not launch sites, and does not trust them."""

from __future__ import annotations

from collections.abc import Callable
from math import isfinite
from typing import TypeAlias

from ripieno._shared.warning_kinds import Warn
from ripieno.cluster.shared_memory import SharedFolder
from ripieno.cluster.text_sanitizing import MAX_REASON_CHARS, sanitize_text
from ripieno.orchestrator.engine.core.messages import Cause, Failure, Result, Work
from ripieno.orchestrator.engine.worker_pools.pending_request_timeouts import OutstandingAssignments

Inspect: TypeAlias = Callable[[Work, Result], str]
"""A callable that validates a site's result and its values. It returns the problem, or ""."""

MAX_METRIC_NAME_CHARACTERS = 250
"""Maximum length of a site's metric name, which is MLflow's limit."""


def check_site_result(
    result: Result, outstanding: OutstandingAssignments, inspect: Inspect, values: SharedFolder
) -> Result:
    """Return a site's result if it is valid. Otherwise remove its outputs from `values`, and return a failed result.

    Every site failure becomes BAD_REPLY. Sites have different data, so one site's error must not end the run under the
    rules for identical workers.
    """
    key, failure = (result.work_id, result.attempt), result.failure
    work, elapsed_s = outstanding.by_key[key].work, result.received_s - outstanding.since_s[key]
    computed_s = min(result.computed_s, elapsed_s) if result.computed_s >= 0 else 0.0
    if failure is not None:
        cancelled = failure.cause is Cause.CANCELLED and key in outstanding.cancelled
        if failure.cause is not Cause.BAD_REPLY and not cancelled:
            failure = Failure(Cause.BAD_REPLY, f"{failure.cause}: {failure.message}", failure.traceback)
        return result._replace(metrics={}, computed_s=computed_s, failure=failure)
    problem = sanitize_text(inspect(work, result) or _check_metrics(result), MAX_REASON_CHARS)
    if not problem:
        return result._replace(computed_s=computed_s)
    Warn.REFUSED.emit("answer_refused", worker=result.worker, work=work.id, reason=problem)
    values.remove(result.outputs.values())
    failure = Failure(Cause.BAD_REPLY, f"the result from {result.worker} was rejected: {problem}")
    return result._replace(outputs={}, metrics={}, computed_s=computed_s, failure=failure)


def _check_metrics(result: Result) -> str:
    """Describe invalid metric names or non-finite values, or return "" if there are none."""
    if any(len(name) > MAX_METRIC_NAME_CHARACTERS or not name.isprintable() for name in result.metrics):
        return (
            f"a metric name is longer than {MAX_METRIC_NAME_CHARACTERS} characters or has unprintable characters. "
            "Rename the metric"
        )
    return ", ".join(f"metric {name} is {value}" for name, value in result.metrics.items() if not isfinite(value))

"""The retry table for failed attempts, and the failure patterns that end a run."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from math import inf, isclose
from typing import NamedTuple

from msgspec import Struct

from ripieno.orchestrator.engine.core.messages import ANY, CONTROL, OPTIONAL, PREPARE, Cause, Counts, Failure
from ripieno.orchestrator.engine.core.worker_slot_assignment import Attempt

TIMEOUT_FACTOR = 20.0
"""A work item counts as hung after this multiple of the longest duration of its kind so far."""

MIN_TIMEOUT_S = 60.0
"""Minimum time before any work item counts as hung."""

FIRST_TIMEOUT_FACTOR = 20.0
"""Extra timeout factor for work that started before any result of its kind, since sites' data sizes vary widely."""


class RetryRule(NamedTuple):
    attempts: float  # maximum failures of one work item with this cause
    other_worker: bool  # retry on another worker
    # if set, the run fails with this message once this is the latest failure of every connected worker
    fatal_message: str = ""


RETRY_RULES: Mapping[Cause, RetryRule] = {
    Cause.LOST_WORKER: RetryRule(3, other_worker=True),
    Cause.LOST_NODE: RetryRule(3, other_worker=True),
    Cause.PREEMPTED: RetryRule(inf, other_worker=True),
    Cause.TIMEOUT: RetryRule(2, other_worker=False),
    Cause.USER_ERROR: RetryRule(2, True, "every connected worker raised {}"),
    Cause.OUT_OF_MEMORY: RetryRule(1, True, "every connected worker ran out of memory: {}"),
    Cause.NON_FINITE: RetryRule(1, True, "every connected worker returned NaN or Inf: {}"),
    Cause.BAD_REPLY: RetryRule(2, other_worker=True),
    Cause.UNFIT: RetryRule(1, other_worker=False),
    Cause.CANCELLED: RetryRule(1, other_worker=False),
    Cause.SILENT: RetryRule(1, other_worker=True),
    Cause.DEVICE_ERROR: RetryRule(1, True, "every connected worker raised {}"),
    Cause.HUNG: RetryRule(1, other_worker=False),
    Cause.NETWORK: RetryRule(1, other_worker=True),
}
"""Retry rules by cause. Pinned work cannot move, so with `other_worker` it is reported as failed at once."""

# Replaces the NON_FINITE message before the first step, when the learning rate cannot be the cause.
NON_FINITE_AT_START = (
    "every connected worker returned NaN or Inf before the first optimizer step: check the data and the loss. {}"
)
FINGERPRINT = "likeness."  # prefix of data fingerprints, which must be equal on all workers
FINGERPRINT_TOLERANCE = 1e-5  # relative tolerance of a fingerprint between machines
DATA_MISMATCH = (
    "{} and {} load different {} samples; every process must load the same samples in the same order. Sort directory "
    "listings, update all copies of the data, and use no seeds or values that differ by process or machine"
)


def decide_retry(attempt: Attempt, failure: Failure) -> Attempt | str | None:
    """Return the next attempt, an error message if the work was required, or None to report it as failed."""
    work, rule = attempt.work, RETRY_RULES[failure.cause]
    failures = (*attempt.failures, (failure.cause, failure.message))
    exhausted = sum(cause == failure.cause for cause, _ in failures) >= rule.attempts
    if not exhausted and work.counts not in CONTROL and not (rule.other_worker and work.place.worker):
        return Attempt(work, attempt.number + 1, attempt.worker if rule.other_worker else ANY, failures)
    if work.counts is Counts.REQUIRED:
        return f"{work.kind} {work.id} failed permanently: {failure.cause}: {failure.message}"
    return None


class FailureTracker(Struct, rename={"fingerprints": "likenesses", "quorum_met": "begun"}):
    """Detector of failures that a retry would only repeat.

    Attributes:
        independent: Each work item has its own settings, so its failure says nothing about the others.
    """

    independent: bool = False
    last_error: str = ""  # message of the latest USER_ERROR, if no work succeeded since
    latest: dict[str, tuple[str, str]] = {}  # worker -> fatal cause and message of its latest failure
    fingerprints: dict[str, dict[str, float]] = {}  # fingerprint name -> connected worker -> value
    quorum_met: bool = False  # a round's quorum has been met

    def succeeded(self, worker: str) -> None:
        self.last_error = ""
        self.latest.pop(worker, None)

    def left(self, worker: str) -> None:
        self.latest.pop(worker, None)
        for known in self.fingerprints.values():
            known.pop(worker, None)  # its data may be fixed when it reconnects

    def describe_stall(self) -> str:
        """Describe the failures that left no usable worker, or return ""."""
        failed = ", ".join(f"{worker} ({cause})" for worker, (cause, _) in self.latest.items())
        return (
            f"no usable worker is left; the last attempt failed on {failed}. Fix the problem, then run again"
            if failed
            else ""
        )

    def failed(self, attempt: Attempt, failure: Failure, peers: Collection[str]) -> str:
        """Record a failure and return the reason to end the run, or "". `peers` are workers that could take over."""
        work, cause, message = attempt.work, failure.cause, failure.message
        if OPTIONAL in work.params:
            return ""
        if self.independent and work.kind != PREPARE and work.counts is not Counts.REQUIRED:
            return ""
        if cause is Cause.USER_ERROR and work.kind != PREPARE:  # one worker's failed preparation is not conclusive
            if (cause, message) in attempt.failures:
                return f"{work.kind} {work.id} raised {message} on two workers"
            if message == self.last_error:
                return f"two work items in a row raised {message}"
            self.last_error = message
        if not RETRY_RULES[cause].fatal_message:
            return ""
        text = self.latest[attempt.worker] = (cause, message if cause is Cause.USER_ERROR else "")
        if any(self.latest.get(worker) != text for worker in peers):
            return ""
        return (
            NON_FINITE_AT_START
            if cause is Cause.NON_FINITE and not self.quorum_met
            else RETRY_RULES[cause].fatal_message
        ).format(message)

    def check_fingerprints(self, worker: str, metrics: Mapping[str, float]) -> str:
        """Return an error message if a worker's data fingerprint differs from another worker's, else ""."""
        for name in metrics:
            if name.startswith(FINGERPRINT):
                known = self.fingerprints.setdefault(name, {})
                known[worker] = metrics[name]
                other, fingerprint = next(iter(known.items()))
                if not isclose(metrics[name], fingerprint, rel_tol=FINGERPRINT_TOLERANCE):
                    return DATA_MISMATCH.format(worker, other, name.removeprefix(FINGERPRINT))
        return ""

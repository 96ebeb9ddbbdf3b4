"""The retry table: the next attempt follows from the failure's cause and the earlier failures."""

from __future__ import annotations

from math import inf

import pytest

from ripieno.orchestrator.engine.core.messages import Cause, Counts, Failure, Place, Work
from ripieno.orchestrator.engine.core.retry_policy import RETRY_RULES, decide_retry
from ripieno.orchestrator.engine.core.worker_slot_assignment import Attempt

LIMITED = [cause for cause in RETRY_RULES if RETRY_RULES[cause].attempts < inf]


def work(counts: Counts = Counts.QUORUM, worker: str = "") -> Work:
    return Work(0, 0, "any", {}, {}, Place(worker), counts)


@pytest.mark.parametrize("cause", LIMITED)
def test_work_is_retried_per_its_rule_and_then_dropped_or_the_run_fails(cause: Cause) -> None:
    failure = Failure(cause, "no")
    for counts, last in ((Counts.QUORUM, None), (Counts.REQUIRED, f"any 0 failed permanently: {cause}: no")):
        attempt = Attempt(work(counts), worker="a")
        while isinstance(again := decide_retry(attempt, failure), Attempt):
            assert again.worker == ("a" if RETRY_RULES[cause].other_worker else "")
            attempt = again._replace(worker="a")
        assert attempt.number == RETRY_RULES[cause].attempts
        assert again == last


def test_retries_are_counted_per_cause_and_never_for_preemption() -> None:
    attempt: Attempt | str | None = Attempt(work(), worker="a")
    for cause in [Cause.TIMEOUT, Cause.BAD_REPLY, *[Cause.PREEMPTED] * 20, Cause.LOST_NODE, Cause.LOST_WORKER]:
        assert isinstance(attempt, Attempt)
        attempt = decide_retry(attempt, Failure(cause, "no"))
    assert isinstance(attempt, Attempt)


def test_pinned_work_is_retried_only_after_a_timeout() -> None:
    pinned = Attempt(work(worker="a"), worker="a")
    tried = [cause for cause in RETRY_RULES if decide_retry(pinned, Failure(cause, "no")) is not None]
    assert tried == [Cause.TIMEOUT]

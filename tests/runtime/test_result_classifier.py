"""Each work item is classified once as in time, late or failed, and the summary's counts add up."""

from __future__ import annotations

from collections import Counter

import pytest
from hypothesis import given
from hypothesis import strategies as st

from ripieno.orchestrator.engine.core.messages import (
    Actions,
    Assignment,
    Cause,
    ClosedRound,
    Counts,
    EventBatch,
    Failure,
    Joined,
    Late,
    Left,
    Result,
    Work,
    WorkResult,
)
from ripieno.orchestrator.engine.outcomes.outcome_records import EngineStart
from ripieno.orchestrator.records.statistics.run_statistics import Failovers, Summary
from ripieno.orchestrator.records.summary.late_worker_results import ResultClassifier, Verdict, compute_quantiles
from tests.support.tracked_runs import closed_round, training

NOTHING = Actions((), ())
histories = st.builds(training, st.integers(0, 5), st.booleans())


def given_out(*works: Work, attempt: int = 1) -> Actions:
    return Actions([Assignment(work, f"worker-{work.id}", attempt) for work in works], ())


def answer(work: Work, at_s: float, cause: Cause | None = None, attempt: int = 1) -> Result:
    failure = None if cause is None else Failure(cause, "")
    return Result(work.id, attempt, f"worker-{work.id}", {}, {}, 1.0, at_s, failure)


@given(histories)
def test_every_assignment_is_classified_at_most_once(history: list[tuple[EventBatch, Actions]]) -> None:
    classifier, ends, assignments, results = ResultClassifier(), 0, 0, 0
    for batch, actions in history:
        ends += len(classifier.answers(batch, actions))
        assignments += len(actions.submit)
        results += sum(isinstance(event, Result) for event in batch.events)
    assert results == ends + classifier.repeats
    assert ends <= assignments
    assert classifier.unknown == 0


@given(histories)
def test_in_time_results_are_those_delivered_to_the_strategy(history: list[tuple[EventBatch, Actions]]) -> None:
    classifier, verdicts, results = ResultClassifier(), Counter[Verdict](), 0
    for batch, actions in history:
        for one in classifier.answers(batch, actions):
            verdicts[one.verdict] += one.counts is Counts.QUORUM
        results += sum(t.work.counts is Counts.QUORUM and t.result.failure is None for t in actions.completed)
    assert 0 <= verdicts[Verdict.IN_TIME] - results <= 4  # a round that never closed may have some


@given(histories)
def test_worker_statistics_add_up_to_those_of_the_run(history: list[tuple[EventBatch, Actions]]) -> None:
    summary = Summary()
    for batch, actions in history:
        summary.observe(batch, actions)
    workers = summary.workers
    assert sum(worker.answered for worker in workers) == summary.done >= summary.useful
    assert [worker.late_share for worker in workers] == sorted((w.late_share for w in workers), reverse=True)
    assert workers[0].worker == "worker-3"  # five times slower
    assert 0 < summary.useful_time <= 1
    for worker in workers:
        if worker.p50_s is not None and worker.p90_s is not None and worker.p99_s is not None:
            assert 0 <= worker.p50_s <= worker.p90_s <= worker.p99_s


@given(st.lists(st.floats(0, 1e6), min_size=1))
def test_each_quantile_has_its_share_of_values_at_or_below_it(values: list[float]) -> None:
    for share, value in zip((0.5, 0.9, 0.99), compute_quantiles(values), strict=True):
        assert value in values
        assert sum(other <= value for other in values) >= share * len(values)
        assert sum(other < value for other in values) < share * len(values)


@pytest.mark.parametrize("cause", [None, Cause.CANCELLED])
def test_results_that_arrive_or_are_interrupted_after_the_quorum_are_late(cause: Cause | None) -> None:
    classifier = ResultClassifier()
    first, second = (Work(number, 1, "gradient", {}, {}, late=Late.INTERRUPT) for number in range(2))
    classifier.answers(EventBatch(0.0, ()), given_out(first, second))
    result = answer(first, 1.0)
    (one,) = classifier.answers(
        EventBatch(1.0, (result,)), Actions((), [1], completed=[WorkResult(first, result, 0.0)])
    )
    assert (one.verdict, one.round_trip_s) == (Verdict.IN_TIME, 1.0)
    assert list(classifier.overdue()) == ["worker-1"]
    (other,) = classifier.answers(EventBatch(5.0, (answer(second, 5.0, cause),)), NOTHING)
    assert (other.verdict, other.cause, other.round_trip_s) == (Verdict.LATE, None, 5.0)
    assert list(classifier.overdue()) == []


def test_kept_results_are_never_late() -> None:
    classifier = ResultClassifier()
    first, second = (Work(number, 1, "gradient", {}, {}, late=Late.KEEP) for number in range(2))
    classifier.answers(EventBatch(0.0, ()), given_out(first, second))
    result = answer(first, 1.0)
    classifier.answers(EventBatch(1.0, (result,)), Actions((), (), completed=[WorkResult(first, result, 0.0)]))
    (other,) = classifier.answers(EventBatch(5.0, (answer(second, 5.0),)), NOTHING)
    assert other.verdict is Verdict.IN_TIME


def test_failures_retries_and_repeats_are_counted_by_cause() -> None:
    summary = Summary()
    work = Work(0, 1, "gradient", {}, {})
    summary.observe(EventBatch(0.0, (Joined("worker-0"),)), given_out(work))
    summary.observe(EventBatch(1.0, (answer(work, 1.0, Cause.TIMEOUT),)), given_out(work, attempt=2))
    summary.observe(EventBatch(2.0, (answer(work, 2.0, attempt=1),)), NOTHING)  # the first attempt after all
    summary.observe(EventBatch(3.0, (answer(work, 3.0, Cause.NON_FINITE, attempt=2),)), NOTHING)
    faults = summary.faults
    assert faults.failures == {"timeout": 1, "non-finite": 1}
    assert (faults.retried, faults.repeats, faults.rejected) == (1, 1, 1)


def answered(number: int, at_s: float, closed: ClosedRound | None = None) -> tuple[EventBatch, Actions]:
    work = Work(number, number, "gradient", {}, {})
    result = Result(number, 1, "worker-0", {}, {}, 1.0, at_s)
    return EventBatch(at_s, (result,)), Actions(
        (), (), completed=[WorkResult(work, result, 0.0)], closed=[closed] if closed else ()
    )


def seen(failovers: Failovers, classifier: ResultClassifier, batch: EventBatch, actions: Actions) -> None:
    failovers.observe(batch, actions, classifier.answers(batch, actions))


def test_a_failover_ends_with_the_first_timely_result() -> None:
    failovers, classifier = Failovers(), ResultClassifier()
    work = Work(7, 7, "gradient", {}, {})
    seen(
        failovers, classifier, EventBatch(0.0, (Joined("worker-0"), Joined("aggregator-0", role="aggregator"))), NOTHING
    )
    seen(failovers, classifier, EventBatch(10.0, (Left("worker-0", Cause.LOST_WORKER),)), NOTHING)
    again = Actions([Assignment(work, "worker-0", 1)], ())
    seen(failovers, classifier, EventBatch(13.0, (Joined("worker-0"),)), again)
    seen(failovers, classifier, *answered(7, 14.5))
    assert (failovers.worker_s, failovers.left, failovers.replaced) == ([4.5], 1, 1)


def test_an_aggregator_failover_ends_when_a_round_closes() -> None:
    failovers, classifier = Failovers(), ResultClassifier()
    seen(failovers, classifier, EventBatch(0.0, (Joined("aggregator-0", role="aggregator"),)), NOTHING)
    seen(failovers, classifier, EventBatch(2.0, (Left("aggregator-0", Cause.LOST_WORKER),)), NOTHING)
    seen(failovers, classifier, EventBatch(3.0, (Joined("aggregator-0", role="aggregator"),)), NOTHING)
    seen(failovers, classifier, *answered(1, 3.5, closed_round(1, 0.0, 3.5)))
    assert (failovers.aggregator_s, failovers.worker_s, failovers.left) == ([1.5], [], 0)


@pytest.mark.parametrize(("stopped", "failovers_s"), [(False, [20.0]), (True, [])])
def test_a_killed_engine_recovers_when_a_round_closes_and_a_stopped_one_is_no_failover(
    stopped: bool, failovers_s: list[float]
) -> None:
    """The engine and its workers are killed 10 s after the start, and resumed 15 s later."""
    failovers, classifier = Failovers(), ResultClassifier()
    failovers.observe_start(EngineStart(0, "2023-11-14T22:13:20+00:00"))
    seen(failovers, classifier, EventBatch(0.0, (Joined("worker-0"),)), NOTHING)
    seen(failovers, classifier, EventBatch(10.0, ()), NOTHING)
    failovers.observe_start(EngineStart(2, "2023-11-14T22:13:45+00:00", follows_kill=not stopped))
    seen(failovers, classifier, EventBatch(10.0, (Left("worker-0", Cause.PREEMPTED),)), NOTHING)
    seen(failovers, classifier, EventBatch(13.0, (Joined("worker-0"),)), NOTHING)
    seen(failovers, classifier, *answered(1, 15.0, closed_round(1, 0.0, 15.0)))
    assert failovers.engine_s == failovers_s
    assert (failovers.worker_s, failovers.left) == ([], 0)

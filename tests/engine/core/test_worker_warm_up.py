"""Worker preparation: until it ends, a worker is neither counted nor timed."""

from __future__ import annotations

import re
from collections.abc import Mapping

import pytest

from ripieno.orchestrator.engine.core.messages import (
    AGGREGATOR,
    PREPARE,
    WORKER,
    Actions,
    Cause,
    Counts,
    EventBatch,
    Joined,
    Json,
    Left,
    Result,
)
from ripieno.orchestrator.errors import RunFailed
from tests.engine.core.test_core import ScriptedStrategy, WaitFor, gradient, list_assignments, make_failure, make_result
from tests.support.invariant_checking_core import CheckedCore, copy_by_snapshot

PARAMS: Mapping[str, Mapping[str, Json]] = {WORKER: {"splits": ["train"]}, AGGREGATOR: {"splits": []}}


class Preparing:
    """A core whose workers get ready first, and its clock."""

    def __init__(self, strategy: ScriptedStrategy, quorum: WaitFor, workers: int = 2, patience_s: float = 100) -> None:
        self.quorum = quorum
        self.core = CheckedCore(strategy, quorum, workers=workers, patience_s=patience_s, preparation=PARAMS)

    def at(self, now_s: float, *events: Result | Joined | Left) -> Actions:
        return self.core.handle(EventBatch(now_s, events))


def test_a_joining_worker_of_any_role_warms_up_first() -> None:
    harness = Preparing(ScriptedStrategy(), WaitFor(1))
    actions = harness.at(0.0, Joined("a"), Joined("agg", role=AGGREGATOR))
    assert [(item.work.id, item.work.kind, item.worker) for item in actions.submit] == [
        (-1, PREPARE, "a"),
        (-2, PREPARE, "agg"),
    ]
    assert [item.work.params for item in actions.submit] == [PARAMS[WORKER], PARAMS[AGGREGATOR]]
    assert {item.work.counts for item in actions.submit} == {Counts.ASIDE}


def test_a_worker_that_joins_and_leaves_in_one_batch_gets_no_work() -> None:
    harness = Preparing(ScriptedStrategy(gradient(0, "b")), WaitFor(1))
    actions = harness.at(0.0, Joined("a"), Joined("b"), Left("a", Cause.PREEMPTED), Joined("a"))
    assert [(item.work.id, item.worker) for item in actions.submit] == [(-2, "b"), (-3, "a")]
    assert list(harness.core.state.placement.attempts) == [-2, -3]


def test_work_starts_when_all_expected_workers_are_ready_and_warm_up_is_not_timed() -> None:
    strategy, quorum = ScriptedStrategy(gradient(0, "a"), gradient(1, "b")), WaitFor(2)
    harness = Preparing(strategy, quorum)
    harness.at(0.0, Joined("a"), Joined("b"))
    waiting = harness.at(2.0, make_result(-1, "a", 2.0))
    assert (waiting.submit, waiting.waiting) == ([], "1 of at least 2 workers are ready")
    assert list_assignments(harness.at(9.0, make_result(-2, "b", 9.0))) == [(0, "a", 1), (1, "b", 1)]
    harness.at(10.0, make_result(0, "a", 10.0))
    strategy.finished = True
    harness.at(10.5, make_result(1, "b", 10.5))
    evidence = quorum.seen[0]
    trips = {worker: [trip.duration_s for trip in window] for worker, window in evidence.round_trips.items()}
    assert trips == {"a": [1.0], "b": [1.5]}
    assert strategy.received[0].dispatched_s == 9.0
    assert [received.work.id for received in strategy.received] == [0, 1]  # warm-up results are not delivered


def test_a_worker_that_joins_late_is_not_waited_for_before_it_is_ready() -> None:
    strategy, quorum = ScriptedStrategy(gradient(0, "a")), WaitFor(2)
    harness = Preparing(strategy, quorum, workers=1)
    harness.at(0.0, Joined("a"))
    harness.at(1.0, make_result(-1, "a", 1.0))
    harness.at(1.5, Joined("late"))
    harness.at(2.0, make_result(0, "a", 2.0))
    assert [evidence.present for evidence in quorum.seen] == [1]
    assert "late" not in quorum.seen[0].in_flight_s
    strategy.pending = [gradient(1, "late", round_=1)]
    assert list_assignments(harness.at(3.0, make_result(-2, "late", 3.0))) == [(1, "late", 1)]


def test_missing_workers_use_up_patience_but_warm_up_does_not() -> None:
    harness = Preparing(ScriptedStrategy(gradient(0)), WaitFor(1), workers=1, patience_s=10)
    harness.at(0.0, Joined("a"), Joined("agg", role=AGGREGATOR))
    assert re.match(r"0 .* 1 .*ready", harness.at(500.0).waiting)
    lost = (make_result(-1, "a", failure=make_failure(Cause.LOST_WORKER)), Left("a", Cause.LOST_WORKER))
    assert re.match(r"0 .* 1 .*connected", harness.at(501.0, *lost).waiting)
    with pytest.raises(RunFailed, match="connected for 10 s"):
        harness.at(511.0)


def test_a_worker_whose_warm_up_fails_still_gets_work_unless_all_fail() -> None:
    failure = make_failure(Cause.USER_ERROR, "KeyError: 1")
    harness = Preparing(ScriptedStrategy(gradient(0, "a"), gradient(1, "b")), WaitFor(1))
    harness.at(0.0, Joined("a"), Joined("b"))
    harness.at(1.0, make_result(-1, "a", failure=failure))
    assert list_assignments(harness.at(2.0, make_result(-2, "b"))) == [(0, "a", 1), (1, "b", 1)]
    unprepared = Preparing(ScriptedStrategy(), WaitFor(1))
    unprepared.at(0.0, Joined("a"), Joined("b"), Joined("agg", role=AGGREGATOR))
    unprepared.at(1.0, make_result(-1, "a", failure=failure))
    with pytest.raises(RunFailed, match="every connected worker raised KeyError: 1") as received:
        unprepared.at(2.0, make_result(-2, "b", failure=failure))
    assert received.value.traceback == "Traceback: user code"


def test_a_run_that_lost_all_workers_waits_for_all_expected_ones_again() -> None:
    harness = Preparing(ScriptedStrategy(gradient(0, "a")), WaitFor(1))
    harness.at(0.0, Joined("a"), Joined("b"))
    harness.at(1.0, make_result(-1, "a"), make_result(-2, "b"))
    lost = make_result(0, "a", failure=make_failure(Cause.PREEMPTED))
    harness.at(2.0, lost, Left("a", Cause.PREEMPTED), Left("b", Cause.PREEMPTED), Joined("a"))
    assert re.match(r"1 .* 2 .*connected", harness.at(3.0, make_result(-3, "a")).waiting)
    assert harness.core.deadline_s == 33.0


def test_results_of_a_round_that_lost_all_workers_are_not_timed_as_arrivals() -> None:
    strategy, quorum = ScriptedStrategy(gradient(0, "a"), gradient(1, "b")), WaitFor(2)
    harness = Preparing(strategy, quorum)
    harness.at(0.0, Joined("a"), Joined("b"))
    harness.at(1.0, make_result(-1, "a"), make_result(-2, "b"))
    harness.at(2.0, make_result(0, "a", 2.0))
    lost = make_result(1, "b", failure=make_failure(Cause.PREEMPTED))
    strategy.pending = [gradient(2)]
    harness.at(2.5, lost, Left("b", Cause.PREEMPTED), Left("a", Cause.PREEMPTED), Joined("a"), Joined("b"))
    harness.at(60.0, make_result(-3, "a"), make_result(-4, "b"))
    strategy.pending = [gradient(3, "a", round_=1), gradient(4, "b", round_=1)]
    harness.at(61.0, make_result(2, "a", 61.0))
    strategy.finished = True
    harness.at(62.0, make_result(3, "a", 62.0), make_result(4, "b", 62.0))
    assert [list(evidence.arrivals) for evidence in quorum.seen if evidence.round == 1][-1] == []


def test_a_core_survives_a_snapshot_during_warm_up() -> None:
    def start_core() -> Preparing:
        harness = Preparing(ScriptedStrategy(gradient(0, "a"), gradient(1, "b")), WaitFor(1), workers=3)
        harness.at(0.0, Joined("a"), Joined("b"), Joined("agg", role=AGGREGATOR))
        harness.at(1.0, make_result(-1, "a"))
        return harness

    harness, again = start_core(), Preparing(ScriptedStrategy(), WaitFor(1), workers=3)
    copy_by_snapshot(harness.core, again.core)
    assert again.core.deadline_s == harness.core.deadline_s == 31.0
    assert again.core.state == harness.core.state
    for core in (harness.core, again.core):
        joined = core.handle(EventBatch(2.0, (make_result(-3, "agg"), make_result(-2, "b"), Joined("c"))))
        assert [item.work.id for item in joined.submit] == [-4]
        assert list_assignments(core.handle(EventBatch(3.0, (make_result(-4, "c"),)))) == [(0, "a", 1), (1, "b", 1)]


def received(work_id: int, worker: str, fingerprint: float) -> Result:
    return make_result(work_id, worker, 1.0)._replace(metrics={"likeness.train": fingerprint, "train_samples": 10.0})


def test_a_worker_with_different_samples_fails_the_run_before_they_count() -> None:
    harness = Preparing(ScriptedStrategy(gradient(0, "a")), WaitFor(2))
    harness.at(0.0, Joined("a"), Joined("b"))
    harness.at(1.0, received(-1, "a", 7.25))
    with pytest.raises(RunFailed, match=r"b and a .* train samples"):
        harness.at(1.0, received(-2, "b", 7.5))


def test_rounding_differences_and_an_earlier_processs_fingerprint_are_not_mismatches() -> None:
    harness = Preparing(ScriptedStrategy(gradient(0, "c")), WaitFor(2), workers=3)
    harness.at(0.0, Joined("a"), Joined("b"))
    harness.at(1.0, received(-1, "a", 7.25), received(-2, "b", 7.250001))
    harness.at(2.0, Left("a", Cause.LOST_WORKER), Joined("a"))
    with pytest.raises(RunFailed, match=r"a and b .* train samples"):
        harness.at(3.0, received(-3, "a", 8.0))
    harness.at(4.0, Left("a", Cause.LOST_WORKER), Left("b", Cause.LOST_WORKER), Joined("b"))
    harness.at(5.0, received(-4, "b", 8.0))


def test_a_worker_with_different_evaluation_samples_fails_the_run() -> None:
    """It reads those samples only when it evaluates."""
    works = [
        gradient(number, worker)._replace(kind="evaluate", counts=Counts.ASIDE) for number, worker in enumerate("ab")
    ]
    harness = Preparing(ScriptedStrategy(*works), WaitFor(1))
    harness.at(0.0, Joined("a"), Joined("b"))
    harness.at(1.0, make_result(-1, "a"), make_result(-2, "b"))
    harness.at(2.0, make_result(0, "a")._replace(metrics={"likeness.test": 7.25}))
    with pytest.raises(RunFailed, match=r"b and a .* test samples"):
        harness.at(2.0, make_result(1, "b")._replace(metrics={"likeness.test": 7.5}))

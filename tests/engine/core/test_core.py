"""The core's actions for short sequences of events."""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping, Sequence

import pytest

from ripieno.orchestrator.engine.core.engine_interfaces import Strategy
from ripieno.orchestrator.engine.core.messages import (
    AGGREGATOR,
    Actions,
    Cause,
    Counts,
    Decision,
    EventBatch,
    Evidence,
    Failure,
    Joined,
    Late,
    Left,
    Place,
    Ref,
    Result,
    Row,
    Work,
    WorkerAvailability,
    WorkResult,
)
from ripieno.orchestrator.engine.tensor_store.garbage_collection_roots import find_irreplaceable_refs, find_live_refs
from ripieno.orchestrator.errors import RunFailed
from ripieno.orchestrator.runs.lifecycle.engine_event_loop import list_cancelled_work
from tests.support.invariant_checking_core import CheckedCore, copy_by_snapshot


class ScriptedStrategy(Strategy):
    """A strategy that requests scripted work and records its results."""

    finished = False
    model = None

    def __init__(self, *works: Work) -> None:
        self.pending = list(works)
        self.received: list[WorkResult] = []
        self.state = None
        self.pinned = False

    def ask(self, idle: WorkerAvailability) -> Sequence[Work]:
        works, self.pending = self.pending, []
        self.pinned |= any(work.place.worker for work in works)
        return works

    def may_ask(self, worker: str) -> bool:
        return self.pinned

    def tell(self, results: Sequence[WorkResult]) -> Sequence[Row]:
        self.received.extend(results)
        return ()

    @property
    def signals(self) -> Mapping[str, float]:
        return {}

    def list_live_refs(self) -> Iterable[Ref]:
        return ()


class WaitFor:
    """A quorum of at most k of the present workers, which records its evidence."""

    def __init__(self, k: int, deadline_s: float | None = None, at_least: int = 1) -> None:
        self.k, self.deadline_s, self.at_least = k, deadline_s, at_least
        self.rings = False
        self.seen: list[Evidence] = []

    def decide(self, evidence: Evidence) -> Decision:
        self.seen.append(evidence)
        k = min(self.k, evidence.present)
        return Decision(k, "scripted", self.deadline_s, self.at_least, rings=self.rings)


def gradient(number: int, worker: str = "", *, round_: int = 0, late: Late = Late.DROP) -> Work:
    return Work(number, round_, "gradient", {}, {}, Place(worker), late=late)


def make_result(
    number: int, worker: str, at_s: float = 1.0, *, attempt: int = 1, failure: Failure | None = None
) -> Result:
    outputs = {} if failure else {"gradient": Ref(f"{number}.gradient")}
    return Result(number, attempt, worker, outputs, {}, 0.5, at_s, failure)


def make_failure(cause: Cause, message: str = "no") -> Failure:
    return Failure(cause, message, "Traceback: user code" if cause is Cause.USER_ERROR else "")


class Harness:
    """A core with workers a, b, c, … and one aggregator, and a clock of whole seconds."""

    def __init__(
        self, strategy: ScriptedStrategy, quorum: WaitFor, workers: str = "abcd", min_workers: int = 1
    ) -> None:
        self.strategy, self.quorum = strategy, quorum
        self.core = CheckedCore(strategy, quorum, min_workers=min_workers, patience_s=10)
        self.now_s = 0.0
        self.first = self.send(*(Joined(worker) for worker in workers), Joined("agg", role=AGGREGATOR))

    def send(self, *events: Result | Joined | Left) -> Actions:
        actions = self.core.handle(EventBatch(self.now_s, events))
        self.now_s += 1.0
        return actions

    def received(self) -> list[int]:
        return [received.work.id for received in self.strategy.received]


def list_assignments(actions: Actions) -> list[tuple[int, str, int]]:
    return [(item.work.id, item.worker, item.attempt) for item in actions.submit]


def test_pinned_work_goes_to_its_worker_and_the_rest_is_assigned_in_request_order() -> None:
    harness = Harness(ScriptedStrategy(gradient(0, "c"), gradient(1), gradient(2, "a"), gradient(3)), WaitFor(4))
    assert sorted(list_assignments(harness.first)) == [(0, "c", 1), (1, "b", 1), (2, "a", 1), (3, "d", 1)]


def test_work_waits_for_a_free_slot() -> None:
    harness = Harness(ScriptedStrategy(*(gradient(number) for number in range(3))), WaitFor(9), workers="ab")
    assert list_assignments(harness.first) == [(0, "a", 1), (1, "b", 1)]
    assert list_assignments(harness.send(make_result(1, "b"))) == [(2, "b", 1)]


def test_results_are_delivered_together_in_arrival_order_once_the_quorum_is_reached() -> None:
    harness = Harness(ScriptedStrategy(*(gradient(number, worker) for number, worker in enumerate("abcd"))), WaitFor(3))
    harness.send(make_result(3, "d"))
    harness.send(make_result(0, "a"))
    assert harness.received() == []
    assert find_live_refs(harness.core) == {"3.gradient", "0.gradient"}
    actions = harness.send(make_result(2, "c"))
    assert harness.received() == [3, 0, 2]
    closed = actions.closed[0]
    assert (closed.wait_for, closed.eligible, closed.present, closed.arrived) == (3, 4, 4, 3)


@pytest.mark.parametrize(("late", "received"), [(Late.DROP, [0]), (Late.KEEP, [0, 1])])
def test_a_late_result_is_always_timed_but_delivered_only_if_kept(late: Late, received: list[int]) -> None:
    harness = Harness(ScriptedStrategy(gradient(0, "a"), gradient(1, "b", late=late)), WaitFor(1), workers="ab")
    harness.send(make_result(0, "a"))
    harness.strategy.pending = [gradient(2, "a", round_=1)]
    harness.send(make_result(1, "b", 2.0))
    assert harness.received() == received
    harness.strategy.finished = True
    harness.send(make_result(2, "a", 3.0))
    evidence = harness.quorum.seen[-1]
    assert [trip.duration_s for trip in evidence.round_trips["b"]] == [2.0]
    assert evidence.arrivals[0].offsets_s == [1.0, 2.0]


def test_late_interruptible_work_is_cancelled_and_not_delivered() -> None:
    harness = Harness(
        ScriptedStrategy(gradient(0, "a"), gradient(1, "b", late=Late.INTERRUPT)), WaitFor(1), workers="ab"
    )
    assert harness.send(make_result(0, "a")).cancel == [1]
    harness.strategy.pending = [gradient(2, "a", round_=1)]
    harness.send(make_result(1, "b", failure=make_failure(Cause.CANCELLED)))
    assert harness.received() == [0]


def test_repeats_and_replies_of_superseded_attempts_change_nothing() -> None:
    harness = Harness(ScriptedStrategy(gradient(0), gradient(1)), WaitFor(2), workers="abc")
    assert list_assignments(harness.send(make_result(0, "a", failure=make_failure(Cause.LOST_WORKER)))) == [(0, "c", 2)]
    harness.send(make_result(0, "a"))
    assert harness.core.state.repeats == 1
    harness.strategy.pending = [gradient(2, round_=1)]
    harness.send(make_result(0, "c", attempt=2), make_result(1, "b"))
    harness.send(make_result(1, "b"), make_result(0, "c", attempt=2))
    assert harness.received() == [0, 1]
    assert harness.core.state.repeats == 3


def test_lost_work_is_retried_three_times_elsewhere_and_then_fails() -> None:
    harness = Harness(ScriptedStrategy(gradient(0)), WaitFor(1), workers="ab")
    assert list_assignments(harness.send(make_result(0, "a", failure=make_failure(Cause.LOST_WORKER)))) == [(0, "b", 2)]
    assert list_assignments(harness.send(make_result(0, "b", attempt=2, failure=make_failure(Cause.LOST_WORKER)))) == [
        (0, "a", 3)
    ]
    harness.strategy.pending = [gradient(1)]
    harness.send(make_result(0, "a", attempt=3, failure=make_failure(Cause.LOST_WORKER)))
    assert harness.strategy.received[0].result.failure == make_failure(Cause.LOST_WORKER)


def test_preempted_work_is_tried_without_limit() -> None:
    harness = Harness(ScriptedStrategy(gradient(0)), WaitFor(1), workers="ab")
    for attempt in range(1, 30):
        worker = "ab"[(attempt - 1) % 2]
        actions = harness.send(make_result(0, worker, attempt=attempt, failure=make_failure(Cause.PREEMPTED)))
        assert list_assignments(actions) == [(0, "ab"[attempt % 2], attempt + 1)]


@pytest.mark.parametrize("cause", [Cause.LOST_WORKER, Cause.PREEMPTED, Cause.USER_ERROR])
def test_lost_pinned_work_fails_immediately(cause: Cause) -> None:
    harness = Harness(ScriptedStrategy(gradient(0, "a"), gradient(1, "b")), WaitFor(2), workers="ab")
    harness.send(make_result(0, "a", failure=make_failure(cause)))
    assert [received.result.failure for received in harness.strategy.received] == [make_failure(cause)]


def test_work_pinned_to_a_worker_that_left_fails_at_once() -> None:
    harness = Harness(ScriptedStrategy(gradient(0, "b"), gradient(1, "b")), WaitFor(2), workers="ab")
    harness.strategy.pending = [gradient(2, "b"), gradient(3, "a")]
    harness.send(
        make_result(0, "b", failure=make_failure(Cause.LOST_WORKER)), Left("b", Cause.LOST_WORKER), Joined("c")
    )
    assert [received.work.id for received in harness.strategy.received if received.result.failure] == [0, 1, 2]


def test_the_same_exception_on_a_second_worker_ends_the_run_with_the_traceback_first() -> None:
    harness = Harness(ScriptedStrategy(gradient(0), gradient(1)), WaitFor(2))
    assert list_assignments(harness.send(make_result(0, "a", failure=make_failure(Cause.USER_ERROR)))) == [(0, "c", 2)]
    harness.send(make_result(1, "b"))
    with pytest.raises(RunFailed, match="on two workers") as caught:
        harness.send(make_result(0, "c", attempt=2, failure=make_failure(Cause.USER_ERROR)))
    assert str(caught.value).startswith("Traceback: user code")


def test_nan_from_one_worker_is_rejected_and_from_every_worker_ends_the_run() -> None:
    harness = Harness(ScriptedStrategy(gradient(0, "a"), gradient(1, "b")), WaitFor(2), workers="ab")
    harness.send(make_result(0, "a", failure=make_failure(Cause.NON_FINITE)))
    with pytest.raises(RunFailed, match="NaN"):
        harness.send(make_result(1, "b", failure=make_failure(Cause.NON_FINITE)))


def test_a_round_closes_below_its_quorum_when_no_worker_is_eligible() -> None:
    harness = Harness(ScriptedStrategy(gradient(0, "a"), gradient(1, "b")), WaitFor(2), workers="ab")
    harness.send(make_result(0, "a"))
    harness.strategy.finished = True
    harness.send(
        make_result(1, "b", failure=make_failure(Cause.LOST_WORKER)), Left("b", Cause.LOST_WORKER), Joined("e")
    )
    assert [received.work.id for received in harness.strategy.received if not received.result.failure] == [0]


def test_a_round_closes_at_its_deadline_with_the_minimum_of_results() -> None:
    works = [gradient(number, worker) for number, worker in enumerate("abc")]
    harness = Harness(ScriptedStrategy(*works), WaitFor(3, deadline_s=3.5, at_least=2), workers="abc")
    harness.send(make_result(0, "a"))
    assert harness.core.deadline_s == 3.5
    harness.now_s = 4.0
    harness.send()
    assert harness.received() == []
    harness.send(make_result(2, "c", 5.0))
    assert harness.received() == [0, 2]


def test_below_the_minimum_no_round_closes_and_patience_is_bounded() -> None:
    harness = Harness(ScriptedStrategy(gradient(0, "a"), gradient(1, "b")), WaitFor(1), workers="ab", min_workers=2)
    actions = harness.send(make_result(1, "b", failure=make_failure(Cause.LOST_WORKER)), Left("b", Cause.LOST_WORKER))
    assert re.match(r"1 .* 2 .*connected", actions.waiting)
    harness.send(make_result(0, "a"))
    assert [received.work.id for received in harness.strategy.received if not received.result.failure] == []
    assert harness.core.deadline_s == 11.0
    harness.now_s = 11.0
    with pytest.raises(RunFailed, match="for 10 s"):
        harness.send()


def test_the_first_round_waits_for_all_expected_workers_until_a_timeout() -> None:
    strategy = ScriptedStrategy(gradient(0, "a"))
    core = CheckedCore(strategy, WaitFor(1), patience_s=100, workers=2)
    actions = core.handle(EventBatch(0.0, (Joined("a"), Joined("agg", role=AGGREGATOR))))
    assert re.match(r"1 .* 2 .*connected", actions.waiting)
    assert actions.submit == []
    assert core.deadline_s == 30.0
    assert list_assignments(core.handle(EventBatch(30.0, ()))) == [(0, "a", 1)]


def test_once_all_workers_have_joined_a_loss_does_not_block_the_round() -> None:
    strategy = ScriptedStrategy(gradient(0, "a"), gradient(1, "b"))
    core = CheckedCore(strategy, WaitFor(1), patience_s=100, workers=2)
    core.handle(EventBatch(0.0, (Joined("a"), Joined("b"), Joined("agg", role=AGGREGATOR))))
    lost = make_result(1, "b", failure=make_failure(Cause.LOST_WORKER))
    assert core.handle(EventBatch(1.0, (lost, Left("b", Cause.LOST_WORKER)))).waiting == ""
    strategy.finished = True
    core.handle(EventBatch(2.0, (make_result(0, "a"),)))
    assert [received.work.id for received in strategy.received] == [1, 0]


def test_the_round_continues_when_the_missing_worker_returns() -> None:
    harness = Harness(ScriptedStrategy(gradient(0, "a"), gradient(1, "b")), WaitFor(1), workers="ab", min_workers=2)
    harness.send(make_result(1, "b", failure=make_failure(Cause.LOST_WORKER)), Left("b", Cause.LOST_WORKER))
    harness.send(make_result(0, "a"))
    harness.strategy.pending = [gradient(2, "b", round_=1)]
    actions = harness.send(Joined("b"))
    assert actions.waiting == ""
    assert [received.work.id for received in harness.strategy.received if not received.result.failure] == [0]


def test_required_work_is_delivered_immediately_and_its_round_closes_after_it() -> None:
    harness = Harness(ScriptedStrategy(gradient(0, "a")), WaitFor(1), workers="a")
    harness.strategy.pending = [
        Work(1, 0, "aggregate", {}, {}, Place(role=AGGREGATOR), Counts.REQUIRED),
    ]
    assert list_assignments(harness.send()) == [(1, "agg", 1)]
    assert harness.send(make_result(0, "a")).closed == []
    assert harness.received() == [0]
    harness.strategy.pending = [gradient(2, "a", round_=1)]
    closed = harness.send(make_result(1, "agg")).closed[0]
    assert (closed.round, closed.met_s, closed.closed_s) == (0, 2.0, 3.0)


def test_a_permanent_failure_of_required_work_ends_the_run() -> None:
    aggregate = Work(0, 0, "aggregate", {}, {}, Place(role=AGGREGATOR), Counts.REQUIRED)
    harness = Harness(ScriptedStrategy(aggregate), WaitFor(1))
    assert list_assignments(harness.send(make_result(0, "agg", failure=make_failure(Cause.BAD_REPLY)))) == [
        (0, "agg", 2)
    ]
    with pytest.raises(RunFailed, match=r"aggregate 0 .*bad reply"):
        harness.send(make_result(0, "agg", attempt=2, failure=make_failure(Cause.BAD_REPLY)))


def test_a_strategy_that_requests_nothing_fails_with_a_diagnosis_instead_of_hanging() -> None:
    harness = Harness(ScriptedStrategy(gradient(0, "a")), WaitFor(1), workers="a")
    with pytest.raises(RunFailed, match=r"stalled") as caught:
        harness.send(make_result(0, "a"))
    assert "decided 0 1 1 scripted" in str(caught.value)


def test_a_busy_eligible_worker_counts_as_present() -> None:
    harness = Harness(ScriptedStrategy(gradient(0, "a"), gradient(1, "b")), WaitFor(1), workers="ab")
    harness.strategy.pending = [gradient(2, "a", round_=1)]
    harness.send()
    harness.send(make_result(0, "a"))
    harness.send(make_result(2, "a"))
    evidence = harness.quorum.seen[-1]
    assert (evidence.round, evidence.present, evidence.arrived) == (1, 2, 1)
    assert evidence.in_flight_s["b"] == 3.0


def test_the_core_state_round_trips_through_a_snapshot() -> None:
    works = [gradient(0, "a"), gradient(1, "b"), gradient(2, "a"), gradient(3), gradient(4), gradient(5)]
    harness = Harness(ScriptedStrategy(*works), WaitFor(2), workers="abc")
    harness.send(make_result(1, "b", failure=make_failure(Cause.NON_FINITE)))
    harness.send(make_result(0, "a"))
    other = copy_by_snapshot(harness.core, CheckedCore(ScriptedStrategy(), WaitFor(2)))
    assert other.state == harness.core.state
    assert find_live_refs(other) == find_live_refs(harness.core)


def test_a_busy_ineligible_worker_does_not_count_as_present() -> None:
    """This applies when all clients of a round are asked at once: no other worker will answer."""
    harness = Harness(
        ScriptedStrategy(gradient(0), gradient(1), gradient(2, round_=1), gradient(3, round_=1)), WaitFor(9)
    )
    harness.send(make_result(0, "a"))
    harness.send(make_result(1, "b"))
    assert [evidence.present for evidence in harness.quorum.seen] == [2]
    assert harness.received() == [0, 1]


def test_only_outputs_of_pending_irreplaceable_work_are_irreplaceable() -> None:
    harness = Harness(ScriptedStrategy(gradient(0)._replace(irreplaceable=True), gradient(1), gradient(2)), WaitFor(9))
    repeated = make_result(0, "a", attempt=2)
    send = EventBatch(1.0, (make_result(0, "a"), make_result(1, "b"), repeated, make_result(7, "a")))
    assert find_irreplaceable_refs(harness.core, send) == ["0.gradient"]
    harness.core.handle(send)
    assert find_irreplaceable_refs(harness.core, send) == []


def test_late_work_that_has_not_started_is_never_assigned() -> None:
    """Four clients of two workers, of which the first two results are enough."""
    harness = Harness(ScriptedStrategy(*(gradient(number) for number in range(4))), WaitFor(2), workers="ab")
    assert [number for number, *_ in list_assignments(harness.first)] == [0, 1]
    harness.strategy.pending = [gradient(4, round_=1)]
    assert [number for number, *_ in list_assignments(harness.send(make_result(0, "a"), make_result(1, "b")))] == [4]
    assert harness.received() == [0, 1]


@pytest.mark.parametrize("rings", [False, True])
def test_a_resumed_pool_receives_the_cancellations_again(rings: bool) -> None:
    """Both for interrupted late work and for requests of partial results."""
    late = Late.DROP if rings else Late.INTERRUPT
    harness = Harness(
        ScriptedStrategy(*(gradient(number, worker, late=late) for number, worker in enumerate("abc"))), WaitFor(2)
    )
    harness.quorum.rings, harness.strategy.pending = rings, [gradient(3, "d", round_=1)]
    assert harness.send(make_result(0, "a"), make_result(1, "b")).cancel == list_cancelled_work(harness.core) == [2]
    harness.send(make_result(2, "c"))
    assert list_cancelled_work(harness.core) == []
    assert harness.received() == ([0, 1, 2] if rings else [0, 1])

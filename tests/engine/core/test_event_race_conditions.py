"""Rare event orders, and seeded random ones."""

from __future__ import annotations

import re
from collections import Counter, deque
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from random import Random

import pytest
from msgspec import Struct

from ripieno.orchestrator.engine.core import Core
from ripieno.orchestrator.engine.core.engine_interfaces import Strategy
from ripieno.orchestrator.engine.core.messages import (
    AGGREGATOR,
    CONTROL,
    WORKER,
    Actions,
    Assignment,
    Cause,
    Counts,
    Decision,
    Event,
    EventBatch,
    Evidence,
    Failure,
    Joined,
    Late,
    Left,
    Place,
    Ref,
    Result,
    RoundTrip,
    Row,
    Work,
    WorkerAvailability,
    WorkResult,
)
from ripieno.orchestrator.errors import RunFailed
from ripieno.orchestrator.runs.lifecycle.engine_event_loop import list_cancelled_work
from tests.engine.core.test_core import (
    Harness,
    ScriptedStrategy,
    WaitFor,
    gradient,
    list_assignments,
    make_failure,
    make_result,
)
from tests.support.invariant_checking_core import CheckedCore, copy_by_snapshot


def aggregator_work(number: int, counts: Counts, late: Late = Late.DROP) -> Work:
    """Work of round 0 for the aggregator."""
    return Work(number, 0, "beside", {}, {}, Place(role=AGGREGATOR), counts, late)


def ids(completed: Sequence[WorkResult]) -> list[int]:
    return [item.work.id for item in completed]


def test_work_queued_for_the_aggregator_outlives_its_rounds_quorum() -> None:
    for counts in (Counts.ASIDE, Counts.REQUIRED):
        works = [gradient(0, "a"), gradient(1, "b"), aggregator_work(2, counts), aggregator_work(3, counts)]
        harness = Harness(ScriptedStrategy(*works), WaitFor(1), workers="ab")
        assert ids(harness.send(make_result(0, "a")).completed) == [0]
        assert list_assignments(harness.send(make_result(2, "agg"))) == [(3, "agg", 1)]


def test_only_late_quorum_work_is_interrupted() -> None:
    late = gradient(1, "b", late=Late.INTERRUPT)
    background = aggregator_work(2, Counts.ASIDE, Late.INTERRUPT)
    other = gradient(3, "a", round_=1, late=Late.INTERRUPT)
    harness = Harness(ScriptedStrategy(gradient(0, "a"), late, background, other), WaitFor(1), workers="ab")
    assert list_cancelled_work(harness.core) == []
    assert harness.send(make_result(0, "a")).cancel == [1]
    assert list_cancelled_work(harness.core) == [1]  # repeated until answered, for a resumed engine
    harness.send(make_result(1, "b", failure=make_failure(Cause.CANCELLED)))
    assert list_cancelled_work(harness.core) == []


def test_interrupted_work_gives_the_quorum_a_censored_time() -> None:
    works = [gradient(0, "a"), gradient(1, "b", late=Late.INTERRUPT)]
    harness = Harness(ScriptedStrategy(*works), WaitFor(1), workers="ab")
    harness.send(make_result(0, "a"))
    harness.strategy.pending = [gradient(2, "a", round_=1)]
    harness.send(make_result(1, "b", failure=make_failure(Cause.CANCELLED))._replace(received_s=1.5))
    harness.strategy.finished = True
    harness.send(make_result(2, "a"))
    assert harness.quorum.seen[-1].round_trips["b"] == deque([RoundTrip(1.5, 1.5, finished=False)])


def test_a_straggler_that_died_is_not_present() -> None:
    works = [gradient(0, "a"), gradient(1, "b"), gradient(2, "c")]
    harness = Harness(ScriptedStrategy(*works), WaitFor(2), workers="abc")
    harness.strategy.pending = [gradient(3, "a", round_=1), gradient(4, "b", round_=1)]
    harness.send(make_result(0, "a"), make_result(1, "b"))
    lost = make_result(2, "c", failure=make_failure(Cause.LOST_WORKER))
    harness.send(make_result(3, "a"), lost, Left("c", Cause.LOST_WORKER))
    evidence = harness.quorum.seen[-1]
    assert (evidence.eligible, evidence.present, evidence.arrived) == (3, 2, 1)


def test_a_worker_that_rejoins_in_the_same_batch_is_present_and_eligible() -> None:
    harness = Harness(
        ScriptedStrategy(*(gradient(number, worker) for number, worker in enumerate("abc"))), WaitFor(3), workers="abc"
    )
    harness.send(make_result(0, "a"))
    harness.strategy.pending = [gradient(3, "b")]
    lost = make_result(1, "b", failure=make_failure(Cause.LOST_WORKER))
    actions = harness.send(lost, Left("b", Cause.LOST_WORKER), Joined("b"))
    assert list_assignments(actions) == [(3, "b", 1)]
    assert [(decided.present, decided.decision.wait_for) for decided in actions.decided] == [(3, 3)]


def test_a_finished_run_does_not_fail_for_lack_of_workers() -> None:
    harness = Harness(ScriptedStrategy(aggregator_work(0, Counts.ASIDE)), WaitFor(1), workers="a", min_workers=2)
    harness.now_s = 11.0
    harness.strategy.finished = True
    assert ids(harness.send(make_result(0, "agg")).completed) == [0]


def test_attempts_are_counted_by_cause_regardless_of_message() -> None:
    harness = Harness(ScriptedStrategy(gradient(0)), WaitFor(1), workers="ab")
    failure = make_failure(Cause.LOST_WORKER, message=Cause.LOST_WORKER)
    assert list_assignments(harness.send(make_result(0, "a", failure=failure))) == [(0, "b", 2)]
    assert list_assignments(harness.send(make_result(0, "b", attempt=2, failure=failure))) == [(0, "a", 3)]


def test_a_run_stalled_by_failures_names_them_although_their_workers_were_replaced() -> None:
    harness = Harness(ScriptedStrategy(gradient(0, "a"), gradient(1, "b")), WaitFor(2), workers="ab")
    harness.send(make_result(0, "a", failure=make_failure(Cause.NON_FINITE)))
    harness.send(Left("a", Cause.LOST_WORKER), Joined("a"))
    with pytest.raises(RunFailed, match=r"no usable worker.* b \(non-finite\)"):
        harness.send(make_result(1, "b", failure=make_failure(Cause.NON_FINITE)))


def test_out_of_memory_on_all_workers_fails_the_run_with_the_sizes() -> None:
    harness = Harness(ScriptedStrategy(gradient(0, "a"), gradient(1, "b")), WaitFor(2), workers="ab")
    harness.send(make_result(0, "a", failure=make_failure(Cause.OUT_OF_MEMORY, "needed 3 GiB")))
    with pytest.raises(RunFailed, match=r"every .*out of memory.*needed 3 GiB"):
        harness.send(make_result(1, "b", failure=make_failure(Cause.OUT_OF_MEMORY, "needed 3 GiB")))


def test_one_work_item_that_raises_twice_is_reported_as_one() -> None:
    harness = Harness(ScriptedStrategy(gradient(0)), WaitFor(1), workers="abc")
    harness.send(make_result(0, "a", failure=make_failure(Cause.USER_ERROR)))
    with pytest.raises(RunFailed, match="gradient 0 raised no on two workers"):
        harness.send(make_result(0, "c", attempt=2, failure=make_failure(Cause.USER_ERROR)))


def test_late_work_does_not_count_for_a_new_round_of_the_same_number() -> None:
    harness = Harness(
        ScriptedStrategy(*(gradient(number, late=Late.KEEP) for number in range(3))), WaitFor(1), workers="abc"
    )
    harness.send(make_result(0, "a"))
    harness.strategy.pending = [gradient(3, late=Late.KEEP)]
    harness.send()
    harness.send(make_result(1, "b", failure=make_failure(Cause.NON_FINITE)), make_result(2, "c"))
    assert harness.received() == [0, 1, 2]
    harness.strategy.finished = True
    assert harness.send(make_result(3, "a")).closed[0].present == 1
    assert harness.received() == [0, 1, 2, 3]


def test_an_endless_round_closes_and_reopens_with_each_request() -> None:
    harness = Harness(
        ScriptedStrategy(*(gradient(number, late=Late.KEEP) for number in range(3))), WaitFor(1), workers="abc"
    )
    for number in range(5):
        harness.strategy.pending = [gradient(number + 3, late=Late.KEEP)]
        actions = harness.send(make_result(number, "abc"[number % 3]))
        assert list_assignments(actions) == [(number + 3, "abc"[number % 3], 1)]
        assert ids(actions.completed) == [number]
        assert len(actions.closed) == (number in (0, 3))  # 1 and 2 were late; 3 to 5 are one round


class RandomStrategyState(Struct):
    """The state of the random strategy."""

    asks: int = 0
    round: int = 0
    works: dict[int, Work] = {}
    received: list[int] = []


class RandomStrategy(Strategy):
    """A strategy that requests 60 work items of every kind at random, determined by its seed."""

    MAX_WORK_ITEMS = 60
    finished = False

    def __init__(self, seed: int, endless: bool) -> None:
        self.seed, self.endless = seed, endless
        self.state = RandomStrategyState()

    def ask(self, idle: WorkerAvailability) -> Sequence[Work]:
        state = self.state
        state.asks += 1
        rng = Random(f"{self.seed} {state.asks}")
        if len(state.works) >= self.MAX_WORK_ITEMS:
            return ()
        places = [
            Place(),
            *(Place(worker) if rng.random() < 0.5 else Place(prefer=worker) for worker in sorted(idle.free)),
        ]
        works = [self.make_work(rng, place, Counts.QUORUM) for place in places]
        if rng.random() < 0.3:
            counts = rng.choice(list(Counts))
            place = Place(rng.choice([*sorted(idle.joined), "nobody"])) if counts in CONTROL else Place()
            works.append(self.make_work(rng, place, counts))
        if rng.random() < 0.1:
            works.append(self.make_work(rng, Place(role=AGGREGATOR), rng.choice([Counts.ASIDE, Counts.REQUIRED])))
        if rng.random() < 0.1:
            works.append(self.make_work(rng, Place("nobody"), Counts.QUORUM))
        return works

    def make_work(self, rng: Random, place: Place, counts: Counts) -> Work:
        works = self.state.works
        number = len(works)
        late = Late.KEEP if self.endless else rng.choice(list(Late))
        round_ = 0 if self.endless else self.state.round + (rng.random() < 0.1)
        inputs = {"x": Ref(f"{number}.x")}
        works[number] = Work(
            number, round_, "any", inputs, {}, place, counts, late if counts is Counts.QUORUM else Late.DROP
        )
        return works[number]

    def tell(self, results: Sequence[WorkResult]) -> Sequence[Row]:
        state = self.state
        state.received.extend(ids(results))
        state.round += Random(f"{self.seed} {state.received}").random() < 0.5
        return ()

    def may_ask(self, worker: str) -> bool:
        return Random(f"{self.seed} {self.state.asks} {worker}").random() < 0.5

    signals: Mapping[str, float] = {}
    model = None

    def list_live_refs(self) -> Iterable[Ref]:
        return ()


@dataclass
class RandomQuorum:
    """A quorum that makes any valid decision, determined by its seed."""

    seed: int

    def decide(self, evidence: Evidence) -> Decision:
        assert 1 <= evidence.arrived <= evidence.present <= evidence.eligible
        decisions = int(str(evidence.memory or 0))
        rng = Random(f"{self.seed} {decisions} {evidence.present}")
        deadline_s = evidence.now_s + 3 * rng.random() if rng.random() < 0.5 else None
        return Decision(rng.randint(1, evidence.present), "", deadline_s, rng.randint(1, 3), decisions + 1)


class RandomPool:
    """Workers with one to three slots that join, leave, fail, answer twice and answer late."""

    def __init__(self, seed: int) -> None:
        self.rng = Random(seed)
        self.now_s = 0.0
        self.slots: dict[str, int] = {}  # of those present
        self.out: dict[tuple[int, int], Assignment] = {}
        self.cancelled: set[int] = set()
        self.answered: list[Result] = []

    def send(self) -> EventBatch:
        rng = self.rng
        self.now_s += rng.random()
        events: list[Event] = []
        for _ in range(rng.choice([1, 1, 1, 2, 3, 6])):
            dice = rng.random()
            absent = sorted({"agg", *"abcde"} - self.slots.keys())
            if absent and (dice < 0.12 or not self.slots):
                events.append(self.joined(rng.choice(absent)))
            elif dice < 0.16 and self.slots:
                worker = rng.choice(sorted(self.slots))
                cause = rng.choice([Cause.LOST_WORKER, Cause.PREEMPTED])
                assigned = [key for key, assignment in self.out.items() if assignment.worker == worker]
                events.extend(self.result(key, make_failure(cause)) for key in assigned)
                del self.slots[worker]
                events.append(Left(worker, cause))
                events.extend([self.joined(worker)] if rng.random() < 0.3 else [])
            elif self.out:
                events.append(self.result(rng.choice(list(self.out)), None))
            elif self.answered:
                events.append(rng.choice(self.answered))
        return EventBatch(self.now_s, tuple(events))

    def take(self, actions: Actions) -> None:
        self.out.update({(item.work.id, item.attempt): item for item in actions.submit})
        self.cancelled.update(actions.cancel)
        busy = Counter(item.worker for item in self.out.values() if item.work.counts not in CONTROL)
        assert busy <= Counter(self.slots)

    def joined(self, worker: str) -> Joined:
        self.slots[worker] = self.rng.choice([1, 1, 2, 3])
        return Joined(worker, self.slots[worker], AGGREGATOR if worker == "agg" else WORKER)

    def result(self, key: tuple[int, int], failure: Failure | None) -> Result:
        work, worker, attempt = self.out.pop(key)
        if failure is None and work.id in self.cancelled:
            failure = make_failure(Cause.CANCELLED)
        elif failure is None and self.rng.random() < 0.15:
            mild = [Cause.PREEMPTED, Cause.TIMEOUT if attempt == 1 else Cause.PREEMPTED]
            failure = make_failure(
                self.rng.choice(mild if work.counts is Counts.REQUIRED else [*mild, Cause.BAD_REPLY])
            )
        self.answered.append(make_result(work.id, worker, self.now_s, attempt=attempt, failure=failure))
        return self.answered[-1]


@pytest.mark.parametrize("endless", [False, True], ids=["rounds", "one endless round"])
@pytest.mark.parametrize("seed", range(25))
@pytest.mark.slow
def test_under_random_events_kept_results_are_delivered_once_and_snapshots_are_complete(
    seed: int, endless: bool
) -> None:
    def new() -> Core:
        return CheckedCore(RandomStrategy(seed, endless), RandomQuorum(seed), min_workers=1 + seed % 2, patience_s=1000)

    core, mob = new(), RandomPool(seed)
    for _ in range(2000):
        twin = copy_by_snapshot(core, new())
        send = mob.send()
        try:
            actions = core.handle(send)
        except RunFailed as failed:
            with pytest.raises(RunFailed, match=re.escape(failed.reason)):
                twin.handle(send)
            if "stalled" not in failed.reason:
                return  # the aggregator was lost three times in one work item
            break
        assert twin.handle(send) == actions
        assert (twin.state, twin.strategy.state) == (core.state, core.strategy.state)
        core = twin
        mob.take(actions)
    strategy = core.strategy
    assert isinstance(strategy, RandomStrategy)
    works, completed = strategy.state.works, strategy.state.received
    assert len(works) >= RandomStrategy.MAX_WORK_ITEMS
    assert len(set(completed)) == len(completed)
    kept = {work.id for work in works.values() if work.counts is not Counts.QUORUM or work.late is Late.KEEP}
    assert kept <= set(completed)


def test_work_is_spread_over_workers_with_several_slots() -> None:
    core = Core(ScriptedStrategy(*(Work(number, 0, "trial", {}, {}) for number in range(5))), WaitFor(1))
    actions = core.handle(EventBatch(0.0, (Joined("a", slots=3), Joined("b", slots=1), Joined("c", slots=3))))
    assert [item.worker for item in actions.submit] == ["a", "b", "c", "a", "c"]

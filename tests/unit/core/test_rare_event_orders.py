"""Rare event orders, and seeded random ones."""

from __future__ import annotations

import re
from collections import Counter, deque
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from random import Random

import pytest
from msgspec import Struct

from ripieno.orchestrator.core import Core
from ripieno.orchestrator.core.records import (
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
from ripieno.orchestrator.running.engine import list_cancelled_work
from tests.support.invariant_checking_core import CheckedCore, copy_by_snapshot
from tests.unit.core.test_core import Script, Stage, WaitFor, answer, failing, given, gradient


def beside(number: int, counts: Counts, late: Late = Late.DROP) -> Work:
    """Work of round 0 for the aggregator."""
    return Work(number, 0, "beside", {}, {}, Place(role=AGGREGATOR), counts, late)


def ids(completed: Sequence[WorkResult]) -> list[int]:
    return [item.work.id for item in completed]


def test_work_queued_for_the_aggregator_outlives_its_rounds_quorum() -> None:
    for counts in (Counts.ASIDE, Counts.REQUIRED):
        works = [gradient(0, "a"), gradient(1, "b"), beside(2, counts), beside(3, counts)]
        stage = Stage(Script(*works), WaitFor(1), workers="ab")
        assert ids(stage.wake(answer(0, "a")).completed) == [0]
        assert given(stage.wake(answer(2, "agg"))) == [(3, "agg", 1)]


def test_only_late_quorum_work_is_interrupted() -> None:
    late = gradient(1, "b", late=Late.INTERRUPT)
    background = beside(2, Counts.ASIDE, Late.INTERRUPT)
    other = gradient(3, "a", round_=1, late=Late.INTERRUPT)
    stage = Stage(Script(gradient(0, "a"), late, background, other), WaitFor(1), workers="ab")
    assert list_cancelled_work(stage.core) == []
    assert stage.wake(answer(0, "a")).cancel == [1]
    assert list_cancelled_work(stage.core) == [1]  # repeated until answered, for a resumed engine
    stage.wake(answer(1, "b", failure=failing(Cause.CANCELLED)))
    assert list_cancelled_work(stage.core) == []


def test_interrupted_work_gives_the_quorum_a_censored_time() -> None:
    works = [gradient(0, "a"), gradient(1, "b", late=Late.INTERRUPT)]
    stage = Stage(Script(*works), WaitFor(1), workers="ab")
    stage.wake(answer(0, "a"))
    stage.strategy.to_ask = [gradient(2, "a", round_=1)]
    stage.wake(answer(1, "b", failure=failing(Cause.CANCELLED))._replace(received_s=1.5))
    stage.strategy.finished = True
    stage.wake(answer(2, "a"))
    assert stage.quorum.seen[-1].round_trips["b"] == deque([RoundTrip(1.5, 1.5, finished=False)])


def test_a_straggler_that_died_is_not_present() -> None:
    works = [gradient(0, "a"), gradient(1, "b"), gradient(2, "c")]
    stage = Stage(Script(*works), WaitFor(2), workers="abc")
    stage.strategy.to_ask = [gradient(3, "a", round_=1), gradient(4, "b", round_=1)]
    stage.wake(answer(0, "a"), answer(1, "b"))
    lost = answer(2, "c", failure=failing(Cause.LOST_WORKER))
    stage.wake(answer(3, "a"), lost, Left("c", Cause.LOST_WORKER))
    evidence = stage.quorum.seen[-1]
    assert (evidence.eligible, evidence.present, evidence.arrived) == (3, 2, 1)


def test_a_worker_that_rejoins_in_the_same_batch_is_present_and_eligible() -> None:
    stage = Stage(Script(*(gradient(number, worker) for number, worker in enumerate("abc"))), WaitFor(3), workers="abc")
    stage.wake(answer(0, "a"))
    stage.strategy.to_ask = [gradient(3, "b")]
    lost = answer(1, "b", failure=failing(Cause.LOST_WORKER))
    actions = stage.wake(lost, Left("b", Cause.LOST_WORKER), Joined("b"))
    assert given(actions) == [(3, "b", 1)]
    assert [(decided.present, decided.decision.wait_for) for decided in actions.decided] == [(3, 3)]


def test_a_finished_run_does_not_fail_for_lack_of_workers() -> None:
    stage = Stage(Script(beside(0, Counts.ASIDE)), WaitFor(1), workers="a", min_workers=2)
    stage.now_s = 11.0
    stage.strategy.finished = True
    assert ids(stage.wake(answer(0, "agg")).completed) == [0]


def test_attempts_are_counted_by_cause_regardless_of_message() -> None:
    stage = Stage(Script(gradient(0)), WaitFor(1), workers="ab")
    failure = failing(Cause.LOST_WORKER, message=Cause.LOST_WORKER)
    assert given(stage.wake(answer(0, "a", failure=failure))) == [(0, "b", 2)]
    assert given(stage.wake(answer(0, "b", attempt=2, failure=failure))) == [(0, "a", 3)]


def test_a_run_stalled_by_failures_names_them_although_their_workers_were_replaced() -> None:
    stage = Stage(Script(gradient(0, "a"), gradient(1, "b")), WaitFor(2), workers="ab")
    stage.wake(answer(0, "a", failure=failing(Cause.NON_FINITE)))
    stage.wake(Left("a", Cause.LOST_WORKER), Joined("a"))
    with pytest.raises(RunFailed, match=r"no usable worker.* b \(non-finite\)"):
        stage.wake(answer(1, "b", failure=failing(Cause.NON_FINITE)))


def test_workers_that_all_run_out_of_memory_end_the_run_with_the_numbers() -> None:
    stage = Stage(Script(gradient(0, "a"), gradient(1, "b")), WaitFor(2), workers="ab")
    stage.wake(answer(0, "a", failure=failing(Cause.OUT_OF_MEMORY, "needed 3 GiB")))
    with pytest.raises(RunFailed, match=r"every .*out of memory.*needed 3 GiB"):
        stage.wake(answer(1, "b", failure=failing(Cause.OUT_OF_MEMORY, "needed 3 GiB")))


def test_one_work_that_raises_twice_is_not_called_two() -> None:
    stage = Stage(Script(gradient(0)), WaitFor(1), workers="abc")
    stage.wake(answer(0, "a", failure=failing(Cause.USER_ERROR)))
    with pytest.raises(RunFailed, match="gradient 0 raised no on two workers"):
        stage.wake(answer(0, "c", attempt=2, failure=failing(Cause.USER_ERROR)))


def test_late_work_does_not_count_for_a_new_round_of_the_same_number() -> None:
    stage = Stage(Script(*(gradient(number, late=Late.KEEP) for number in range(3))), WaitFor(1), workers="abc")
    stage.wake(answer(0, "a"))
    stage.strategy.to_ask = [gradient(3, late=Late.KEEP)]
    stage.wake()
    stage.wake(answer(1, "b", failure=failing(Cause.NON_FINITE)), answer(2, "c"))
    assert stage.told() == [0, 1, 2]
    stage.strategy.finished = True
    assert stage.wake(answer(3, "a")).closed[0].present == 1
    assert stage.told() == [0, 1, 2, 3]


def test_an_endless_round_closes_and_reopens_with_each_request() -> None:
    stage = Stage(Script(*(gradient(number, late=Late.KEEP) for number in range(3))), WaitFor(1), workers="abc")
    for number in range(5):
        stage.strategy.to_ask = [gradient(number + 3, late=Late.KEEP)]
        actions = stage.wake(answer(number, "abc"[number % 3]))
        assert given(actions) == [(number + 3, "abc"[number % 3], 1)]
        assert ids(actions.completed) == [number]
        assert len(actions.closed) == (number in (0, 3))  # 1 and 2 were late; 3 to 5 are one round


class Whims(Struct):
    """The state of the random strategy."""

    asks: int = 0
    round: int = 0
    works: dict[int, Work] = {}
    told: list[int] = []


class Whim:
    """A strategy that requests 60 work items of every kind at random, determined by its seed."""

    MOST = 60

    def __init__(self, seed: int, endless: bool) -> None:
        self.seed, self.endless = seed, endless
        self.state = Whims()
        self.finished = False

    def ask(self, idle: WorkerAvailability) -> Sequence[Work]:
        state = self.state
        state.asks += 1
        draw = Random(f"{self.seed} {state.asks}")
        if len(state.works) >= self.MOST:
            return ()
        places = [
            Place(),
            *(Place(worker) if draw.random() < 0.5 else Place(prefer=worker) for worker in sorted(idle.free)),
        ]
        works = [self.one(draw, place, Counts.QUORUM) for place in places]
        if draw.random() < 0.3:
            counts = draw.choice(list(Counts))
            place = Place(draw.choice([*sorted(idle.joined), "nobody"])) if counts in CONTROL else Place()
            works.append(self.one(draw, place, counts))
        if draw.random() < 0.1:
            works.append(self.one(draw, Place(role=AGGREGATOR), draw.choice([Counts.ASIDE, Counts.REQUIRED])))
        if draw.random() < 0.1:
            works.append(self.one(draw, Place("nobody"), Counts.QUORUM))
        return works

    def one(self, draw: Random, place: Place, counts: Counts) -> Work:
        works = self.state.works
        number = len(works)
        late = Late.KEEP if self.endless else draw.choice(list(Late))
        round_ = 0 if self.endless else self.state.round + (draw.random() < 0.1)
        inputs = {"x": Ref(f"{number}.x")}
        works[number] = Work(
            number, round_, "any", inputs, {}, place, counts, late if counts is Counts.QUORUM else Late.DROP
        )
        return works[number]

    def tell(self, results: Sequence[WorkResult]) -> Sequence[Row]:
        state = self.state
        state.told.extend(ids(results))
        state.round += Random(f"{self.seed} {state.told}").random() < 0.5
        return ()

    def may_ask(self, worker: str) -> bool:
        return Random(f"{self.seed} {self.state.asks} {worker}").random() < 0.5

    signals: Mapping[str, float] = {}
    model = None

    def list_live_refs(self) -> Iterable[Ref]:
        return ()


@dataclass
class Chance:
    """A quorum that makes any valid decision, determined by its seed."""

    seed: int

    def decide(self, evidence: Evidence) -> Decision:
        assert 1 <= evidence.arrived <= evidence.present <= evidence.eligible
        decisions = int(str(evidence.memory or 0))
        draw = Random(f"{self.seed} {decisions} {evidence.present}")
        deadline_s = evidence.now_s + 3 * draw.random() if draw.random() < 0.5 else None
        return Decision(draw.randint(1, evidence.present), "", deadline_s, draw.randint(1, 3), decisions + 1)


class Mob:
    """Workers with one to three slots that join, leave, fail, answer twice and answer late."""

    def __init__(self, seed: int) -> None:
        self.draw = Random(seed)
        self.now_s = 0.0
        self.slots: dict[str, int] = {}  # of those present
        self.out: dict[tuple[int, int], Assignment] = {}
        self.cancelled: set[int] = set()
        self.answered: list[Result] = []

    def wake(self) -> EventBatch:
        draw = self.draw
        self.now_s += draw.random()
        events: list[Event] = []
        for _ in range(draw.choice([1, 1, 1, 2, 3, 6])):
            dice = draw.random()
            absent = sorted({"agg", *"abcde"} - self.slots.keys())
            if absent and (dice < 0.12 or not self.slots):
                events.append(self.joined(draw.choice(absent)))
            elif dice < 0.16 and self.slots:
                worker = draw.choice(sorted(self.slots))
                cause = draw.choice([Cause.LOST_WORKER, Cause.PREEMPTED])
                mine = [key for key, assignment in self.out.items() if assignment.worker == worker]
                events.extend(self.result(key, failing(cause)) for key in mine)
                del self.slots[worker]
                events.append(Left(worker, cause))
                events.extend([self.joined(worker)] if draw.random() < 0.3 else [])
            elif self.out:
                events.append(self.result(draw.choice(list(self.out)), None))
            elif self.answered:
                events.append(draw.choice(self.answered))
        return EventBatch(self.now_s, tuple(events))

    def take(self, actions: Actions) -> None:
        self.out.update({(item.work.id, item.attempt): item for item in actions.submit})
        self.cancelled.update(actions.cancel)
        busy = Counter(item.worker for item in self.out.values() if item.work.counts not in CONTROL)
        assert busy <= Counter(self.slots)

    def joined(self, worker: str) -> Joined:
        self.slots[worker] = self.draw.choice([1, 1, 2, 3])
        return Joined(worker, self.slots[worker], AGGREGATOR if worker == "agg" else WORKER)

    def result(self, key: tuple[int, int], failure: Failure | None) -> Result:
        work, worker, attempt = self.out.pop(key)
        if failure is None and work.id in self.cancelled:
            failure = failing(Cause.CANCELLED)
        elif failure is None and self.draw.random() < 0.15:
            mild = [Cause.PREEMPTED, Cause.TIMEOUT if attempt == 1 else Cause.PREEMPTED]
            failure = failing(self.draw.choice(mild if work.counts is Counts.REQUIRED else [*mild, Cause.BAD_REPLY]))
        self.answered.append(answer(work.id, worker, self.now_s, attempt=attempt, failure=failure))
        return self.answered[-1]


@pytest.mark.parametrize("endless", [False, True], ids=["rounds", "one endless round"])
@pytest.mark.parametrize("seed", range(25))
def test_under_random_events_kept_results_are_delivered_once_and_snapshots_are_complete(
    seed: int, endless: bool
) -> None:
    def new() -> Core:
        return CheckedCore(Whim(seed, endless), Chance(seed), min_workers=1 + seed % 2, patience_s=1000)

    core, mob = new(), Mob(seed)
    for _ in range(2000):
        twin = copy_by_snapshot(core, new())
        wake = mob.wake()
        try:
            actions = core.handle(wake)
        except RunFailed as failed:
            with pytest.raises(RunFailed, match=re.escape(failed.reason)):
                twin.handle(wake)
            if "stalled" not in failed.reason:
                return  # the aggregator was lost three times in one work item
            break
        assert twin.handle(wake) == actions
        assert (twin.state, twin.strategy.state) == (core.state, core.strategy.state)
        core = twin
        mob.take(actions)
    strategy = core.strategy
    assert isinstance(strategy, Whim)
    works, completed = strategy.state.works, strategy.state.told
    assert len(works) >= Whim.MOST
    assert len(set(completed)) == len(completed)
    kept = {work.id for work in works.values() if work.counts is not Counts.QUORUM or work.late is Late.KEEP}
    assert kept <= set(completed)


def test_work_is_spread_over_workers_with_several_slots() -> None:
    core = Core(Script(*(Work(number, 0, "trial", {}, {}) for number in range(5))), WaitFor(1))
    actions = core.handle(EventBatch(0.0, (Joined("a", slots=3), Joined("b", slots=1), Joined("c", slots=3))))
    assert [item.worker for item in actions.submit] == ["a", "b", "c", "a", "c"]

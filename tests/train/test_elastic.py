"""Workers that join and leave during a run: none is waited for, all are used, and an epoch stays one pass."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Sequence
from functools import cached_property

import pytest
from hypothesis import given
from hypothesis import strategies as st

from ripieno.orchestrator.engine.components import make_quorum
from ripieno.orchestrator.engine.core.messages import WORKER, Actions, ClosedRound, EventBatch, Joined, Left, Result
from ripieno.orchestrator.engine.tensor_store.in_process_store import MemoryValues
from ripieno.orchestrator.engine.tensor_store.persistent_store import MemoryFiles, PersistedValues
from ripieno.orchestrator.engine.worker_pools.latency_models import Constant, Latency
from ripieno.orchestrator.engine.worker_pools.simulated_pool import Faults, VirtualPool
from ripieno.orchestrator.errors import RunFailed
from tests.support.invariant_checking_core import CheckedCore
from tests.support.toy_problems.train import make_toy_executor, strategy

pytestmark = pytest.mark.simulation


LEAST, MOST = 2, 6
GRADIENT_S, STEP_S = 1.0, 0.125  # powers of two: times add up without rounding
QUICK = {kind: Constant(STEP_S) for kind in ("init", "aggregate", "evaluate")}
PATIENCE_S = 64.0
EPOCHS, BLOCKS = 2, 24  # blocks an epoch
SECONDS = st.integers(0, 200).map(lambda eighths: eighths / 8)
Times = Sequence[tuple[float, str]]
newcomers = st.lists(st.tuples(SECONDS, st.sampled_from([f"worker-{number}" for number in range(LEAST, MOST)])))


class Run:
    """A run with workers {min: LEAST, max: MOST} that starts with LEAST."""

    def __init__(
        self, quorum: str, joins: Times = (), leaves: Times = (), slow: float = 1.0, **options: object
    ) -> None:
        factors = dict.fromkeys(range(LEAST, MOST), slow)
        self.core = CheckedCore(
            strategy(quorum), make_quorum(quorum, **options), min_workers=LEAST, workers=LEAST, patience_s=PATIENCE_S
        )
        execute = make_toy_executor(MemoryValues(PersistedValues(MemoryFiles())), train_samples=10 * BLOCKS)
        latency = Latency(Constant(GRADIENT_S), factors=factors, by_kind=QUICK)
        faults = Faults(joins=joins, leaves=leaves)
        self.pool = VirtualPool(LEAST, execute, latency=latency, faults=faults)

    @cached_property
    def steps(self) -> Sequence[tuple[EventBatch, Actions]]:
        """The whole run. Raises RunFailed."""
        return list(self._steps())

    def _steps(self) -> Iterator[tuple[EventBatch, Actions]]:
        while not self.core.finished:
            batch = self.pool.wait(self.core.deadline_s)
            actions = self.core.handle(batch)
            self.pool.submit(actions.submit)
            self.pool.cancel(actions.cancel)
            yield batch, actions

    @property
    def closed(self) -> Sequence[ClosedRound]:
        return [closed for _, actions in self.steps for closed in actions.closed]

    def require_one_pass_an_epoch(self) -> None:
        """Assert that each block of each epoch is in exactly one step.

        A step may be filled up from the next epoch, but never consists of it alone: a returned block is requested again
        in the next step.
        """
        works = [assignment.work for _, actions in self.steps for assignment in actions.submit]
        requested = [work for work in works if work.kind == "gradient"]
        blocks = {work.id: (work.params["epoch"], work.params["block"]) for work in requested}
        steps = [work.params["gradients"] for work in works if work.kind == "aggregate"]
        used = Counter(blocks[work_id] for gradients in steps for work_id in gradients)
        assert set(used.values()) == {1}
        passes = {(epoch, block) for epoch in range(EPOCHS) for block in range(BLOCKS)}
        assert passes <= set(used)
        assert {work.round for work in requested} == {work.round for work in requested if blocks[work.id] in passes}
        assert all(epoch == EPOCHS for epoch, _ in set(used) - passes)


@pytest.mark.parametrize("quorum", ["full", "dynamic", "dbw", "rate"])
@given(joins=newcomers, leaves=newcomers, slow=st.sampled_from([0.5, 1.0, 8.0]))
def test_an_epoch_is_one_pass_under_any_membership_changes(
    quorum: str, joins: Times, leaves: Times, slow: float
) -> None:
    Run(quorum, joins, leaves, slow).require_one_pass_an_epoch()


@given(joins=newcomers, slow=st.sampled_from([1.0, 8.0, 1000.0]))
def test_a_joining_worker_does_not_stall_the_others(joins: Times, slow: float) -> None:
    """With new workers, however slow, each step is taken no later than without them.

    A block that a new worker holds at the end is returned when its round closes, which may add one step.
    """
    alone, grown = Run("static", k=LEAST), Run("static", joins, slow=slow, k=LEAST)
    for before, after in zip(alone.closed, grown.closed, strict=False):
        assert after.closed_s <= before.closed_s
    more = len(grown.closed) - len(alone.closed)
    assert more <= len({worker for _, worker in joins})
    assert grown.core.state.now_s <= alone.core.state.now_s + max(0, more) * (GRADIENT_S + STEP_S)


@given(joins=newcomers, leaves=newcomers)
def test_a_joining_worker_gets_work_immediately(joins: Times, leaves: Times) -> None:
    """A new worker gets work in the batch in which it joins, or after the current step, while data remain.

    A worker that left its gradient behind has taken part in the step and waits for it.
    """
    came_s: dict[str, float] = {}  # join times of waiting workers
    answered: set[str] = set()  # in this step
    given: set[tuple[object, object]] = set()  # blocks of data
    for batch, actions in Run("full", joins, leaves).steps:
        for event in batch.events:
            if isinstance(event, Joined) and event.role == WORKER and event.worker not in answered:
                came_s[event.worker] = batch.now_s
            elif isinstance(event, Left):
                came_s.pop(event.worker, None)
            elif isinstance(event, Result) and event.failure is None:
                answered.add(event.worker)
        for assignment in actions.submit:
            came_s.pop(assignment.worker, None)
            if assignment.work.kind == "aggregate":
                answered.clear()
            elif assignment.work.kind == "gradient":
                given.add((assignment.work.params["epoch"], assignment.work.params["block"]))
        if len(given) >= EPOCHS * BLOCKS:
            return
        assert all(batch.now_s < since_s + STEP_S for since_s in came_s.values())


def test_doubling_the_workers_nearly_halves_the_rounds() -> None:
    joins = [(GRADIENT_S, f"worker-{number}") for number in range(LEAST, 2 * LEAST)]
    alone, grown = Run("full"), Run("full", joins)
    assert len(alone.closed) == EPOCHS * BLOCKS / LEAST
    assert len(grown.closed) <= len(alone.closed) / 2 + 1


@given(left_s=st.integers(1, 15), away_s=st.integers(1, int(PATIENCE_S) - 1))
def test_below_the_minimum_no_step_is_taken_and_the_reason_is_printed(left_s: float, away_s: float) -> None:
    left_s += GRADIENT_S / 2
    back_s = left_s + away_s
    run = Run("static", joins=[(back_s, "worker-1")], leaves=[(left_s, "worker-1")], k=1)
    for batch, actions in run.steps:
        below = left_s <= batch.now_s < back_s
        waits = actions.waiting == f"1 of at least {LEAST} workers are connected"
        assert waits == below or batch.now_s < STEP_S
    assert not [closed for closed in run.closed if left_s < closed.met_s < back_s]


@given(left_s=st.integers(1, 15), late_s=st.integers(0, 100))
def test_the_wait_below_the_minimum_is_bounded_by_patience(left_s: int, late_s: int) -> None:
    back_s = left_s + PATIENCE_S + late_s + 1
    run = Run("full", joins=[(back_s, "worker-1")], leaves=[(left_s, "worker-1")])
    with pytest.raises(RunFailed, match=f"1 of at least {LEAST} workers are connected for {PATIENCE_S:g} s"):
        _ = run.steps
    assert run.core.state.now_s == left_s + PATIENCE_S


@given(left_s=st.integers(1, 15), away_s=st.integers(1, int(PATIENCE_S) - 1))
def test_shrinking_to_the_minimum_loses_nothing(left_s: int, away_s: int) -> None:
    run = Run("full", joins=[(left_s + away_s, "worker-1")], leaves=[(left_s, "worker-1")])
    run.require_one_pass_an_epoch()
    assert [closed.met_s for closed in run.closed if closed.met_s > left_s + away_s]
    alone = Run("full")
    assert len(alone.steps) > 0
    # its lost work is requested again
    assert run.core.state.now_s <= alone.core.state.now_s + away_s + 2 * (GRADIENT_S + STEP_S)

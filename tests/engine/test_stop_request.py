"""A stop request at any time, under any faults, ends every stoppable strategy with an evaluated model."""

from itertools import count

import pytest

from ripieno.orchestrator.engine.worker_pools.event_loop import run_event_loop
from tests.support.resumable_scenario import MANY_FAULTS, NO_FAULTS, Scenario
from tests.support.toy_problems.registry import CASES

pytestmark = pytest.mark.simulation


def run(folder, case, faults, stop_at):
    """Return the finished core of a run whose event batch number `stop_at` asks it to stop."""
    world = Scenario(folder, CASES[case], faults, seed=7)
    world.replace_pool()
    core, numbers = world.core(), count()

    def handle(batch):
        return core.handle(batch._replace(stop="test") if next(numbers) == stop_at else batch)

    for _ in run_event_loop(core, world.pool, handle):
        assert core.state.batches_handled < 20_000
    return core


@pytest.mark.parametrize(
    "faults", [pytest.param(NO_FAULTS, marks=pytest.mark.soak), MANY_FAULTS], ids=["calm", "storm"]
)
@pytest.mark.parametrize("case", [name for name, case in CASES.items() if case.strategy().can_stop])
def test_a_stopped_run_ends_early_with_a_model(tmp_path, case, faults):
    whole = run(tmp_path, case, faults, -1).state.batches_handled
    stopped = [run(tmp_path, case, faults, stop_at) for stop_at in (0, whole // 7, whole // 3, whole // 2 + 1)]
    for core in stopped:
        assert core.state.stopped_by == "test"
        assert core.strategy.final_metrics is not None
    assert stopped[0].state.batches_handled < whole

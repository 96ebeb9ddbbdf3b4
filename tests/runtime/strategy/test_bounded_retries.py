"""Work that fails every time ends the run with its reason; work that fails once does not."""

from __future__ import annotations

from collections.abc import Callable, Mapping

import pytest

from ripieno.orchestrator.engine.components import make_quorum
from ripieno.orchestrator.engine.core import Core
from ripieno.orchestrator.engine.core.messages import Cause, Failure, Ref, Work
from ripieno.orchestrator.engine.tensor_store.in_process_store import MemoryValues
from ripieno.orchestrator.engine.worker_pools.executor_interface import WorkFailed
from ripieno.orchestrator.engine.worker_pools.latency_models import Constant, Latency, ShiftedExponential
from ripieno.orchestrator.engine.worker_pools.simulated_pool import VirtualPool
from ripieno.orchestrator.errors import RunFailed
from ripieno.orchestrator.train.strategy import SyncTraining, SyncTrainingSettings
from tests.support.toy_problems.train import make_toy_executor

MAX_EVENT_BATCHES = 2000


def train(fails: Callable[[Work], bool], cause: Cause, *, workers: int = 4) -> Core:
    """Train on the quadratic toy problem, with some work failing for this cause."""
    settings = SyncTrainingSettings(batch_size=10, epochs=2, optimizer={"name": "sgd", "lr": 0.2})
    core = Core(SyncTraining(settings), make_quorum("full"))
    execute = make_toy_executor(MemoryValues())

    def execute_or_fail(work: Work) -> tuple[Mapping[str, Ref], Mapping[str, float]]:
        if fails(work):
            raise WorkFailed(Failure(cause, "so it is", "Traceback: user code" if cause is Cause.USER_ERROR else ""))
        return execute(work)

    kinds = {"init": Constant(0.1), "aggregate": Constant(0.01), "evaluate": Constant(0.05)}
    pool = VirtualPool(workers, execute_or_fail, latency=Latency(ShiftedExponential(), by_kind=kinds))
    for _ in range(MAX_EVENT_BATCHES):
        if core.finished:
            break
        pool.submit(core.handle(pool.wait(core.deadline_s)).submit)
    return core


def is_sixth_block(work: Work) -> bool:
    return work.kind == "gradient" and (work.params["epoch"], work.params["block"]) == (0, 5)


@pytest.mark.parametrize(
    "cause", [Cause.USER_ERROR, Cause.OUT_OF_MEMORY, Cause.NON_FINITE, Cause.BAD_REPLY, Cause.TIMEOUT]
)
def test_a_batch_that_fails_on_every_worker_fails_the_run(cause: Cause) -> None:
    with pytest.raises(RunFailed, match=r"batch 5 of epoch 0 failed \d times") as caught:
        train(is_sixth_block, cause)
    assert f"({cause}: so it is)" in str(caught.value)
    assert str(caught.value).startswith("Traceback: user code") == (cause is Cause.USER_ERROR)


def test_a_batch_that_crashes_every_worker_fails_the_run() -> None:
    with pytest.raises(RunFailed, match=r"batch 5 of epoch 0 .*worker 8 times"):
        train(is_sixth_block, Cause.LOST_WORKER)


@pytest.mark.parametrize("cause", [Cause.BAD_REPLY, Cause.TIMEOUT, Cause.LOST_WORKER])
def test_an_evaluation_that_fails_on_every_worker_fails_the_run(cause: Cause) -> None:
    with pytest.raises(RunFailed, match=r"evaluation .*sample 1000 .*3 times"):
        train(lambda work: work.kind == "evaluate" and work.params["start"] == 1000, cause)


@pytest.mark.parametrize("workers", [1, 4])
def test_one_bad_reply_costs_a_gradient_and_not_the_run(workers: int) -> None:
    assert train(lambda work: work.id == 7, Cause.BAD_REPLY, workers=workers).finished


@pytest.mark.parametrize("workers", [2, 4])
@pytest.mark.parametrize("cause", [Cause.NON_FINITE, Cause.BAD_REPLY, Cause.OUT_OF_MEMORY])
def test_a_worker_that_always_fails_costs_its_gradients_and_not_the_run(cause: Cause, workers: int) -> None:
    core = train(lambda work: work.kind == "gradient" and work.place.worker == "worker-1", cause, workers=workers)
    assert core.finished


def test_nan_from_all_workers_fails_the_run_with_the_cause() -> None:
    with pytest.raises(RunFailed, match="every connected worker returned NaN or Inf: so it is"):
        train(lambda work: work.kind == "gradient" and work.round > 2, Cause.NON_FINITE)


def test_nan_before_the_first_step_is_not_blamed_on_the_learning_rate() -> None:
    with pytest.raises(RunFailed, match=r"NaN or Inf .*first optimizer step"):
        train(lambda work: work.kind == "gradient", Cause.NON_FINITE)

"""Classification of a work item's errors, and tracebacks that start in user code."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import nullcontext
from pathlib import Path

import pytest
import torch

from ripieno.orchestrator.engine.core.messages import Cause, Ref, Work
from ripieno.orchestrator.engine.tensor_store.in_process_store import MemoryValues
from ripieno.orchestrator.engine.worker_pools.executor_interface import WorkFailed
from ripieno.orchestrator.errors import ValueConflict, ValueMissing
from ripieno.orchestrator.runtime.workers.work_item_execution import MAX_MESSAGE_CHARS, classify_error, make_executor
from ripieno.trainers import Context, load_task
from ripieno.trainers.determinism import Determinism, get_determinism, set_determinism
from ripieno.trainers.errors import NonFinite, ValueDamaged
from ripieno.trainers.operations.operation_interface import Outputs
from ripieno.trainers.user_code_exit_guard import ProcessExit
from tests.support.invalid_tasks import Good

TASK = """
import torch
from ripieno.trainers import Task

class Mine(Task):
    def model(self):
        return helper()

    def data(self, split):
        return torch.utils.data.TensorDataset(torch.zeros(4, 2), torch.zeros(4, dtype=torch.long))

def helper():
    raise KeyError("width")
"""


@pytest.mark.parametrize(
    ("error", "cause", "message"),
    [
        (NonFinite("loss", 2, 7), Cause.NON_FINITE, "7 of epoch 2"),
        (MemoryError(), Cause.OUT_OF_MEMORY, "MemoryError"),
        (torch.OutOfMemoryError("2 GiB"), Cause.OUT_OF_MEMORY, "OutOfMemoryError: 2 GiB"),
        (ValueMissing("1.out", "released"), Cause.BAD_REPLY, "1.out"),
        (ValueConflict("1.out"), Cause.BAD_REPLY, "not deterministic"),
        (ValueDamaged("no header"), Cause.BAD_REPLY, "no header"),
        (ZeroDivisionError("division by zero"), Cause.USER_ERROR, "ZeroDivisionError: division by zero"),
    ],
    ids=lambda value: type(value).__name__ if isinstance(value, Exception) else "",
)
def test_every_exception_has_a_cause(error: Exception, cause: Cause, message: str) -> None:
    failure = classify_error(error)
    assert failure.cause is cause
    assert message in failure.message
    assert bool(failure.traceback) is (cause is Cause.USER_ERROR)


@pytest.fixture
def failing(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Callable[[Work], object]:
    (tmp_path / "users_task.py").write_text(TASK)
    monkeypatch.syspath_prepend(str(tmp_path))
    task = load_task("users_task:Mine")
    return make_executor(MemoryValues(), Context(task, seed=0))


def test_a_users_traceback_begins_in_the_users_code(failing: Callable[[Work], object]) -> None:
    with pytest.raises(WorkFailed) as raised:
        failing(Work(0, 0, "init", {}, {"model": {}, "optimizer": {"name": "sgd", "lr": 0.1}}))
    failure = raised.value.failure
    assert (failure.cause, failure.message) == (Cause.USER_ERROR, "KeyError: 'width'")
    first, *_ = [line for line in failure.traceback.splitlines() if line.strip().startswith("File")]
    assert "users_task.py" in first
    assert "in model" in first


def test_a_missing_input_is_not_a_user_error(failing: Callable[[Work], object]) -> None:
    with pytest.raises(WorkFailed) as raised:
        failing(Work(5, 0, "evaluate", {"weights": Ref("4.weights")}, {}))
    assert raised.value.failure.cause is Cause.BAD_REPLY


@pytest.mark.parametrize("determinism", ["auto", "strict", "warn", "off"])
def test_a_differing_value_is_a_fault_only_for_deterministic_work(
    determinism: Determinism,
) -> None:
    values, before = MemoryValues(), get_determinism()
    first = {"x": torch.ones(2)}
    values.put(Ref("3.out"), first)

    def another(*_: object) -> Outputs:
        return {"out": {"x": torch.zeros(2)}}, {}

    execute = make_executor(values, Context(Good(), seed=0), another)
    set_determinism(determinism)
    try:
        with pytest.raises(WorkFailed) if determinism in ("auto", "strict") else nullcontext():
            execute(Work(3, 0, "any", {}, {}))
    finally:
        set_determinism(before)
    assert torch.equal(values.get(Ref("3.out"))["x"], first["x"])


def test_any_user_exception_can_be_sent() -> None:
    failure = classify_error(ValueError("\udcff" + "x" * 10_000_000))
    assert failure.message.startswith("ValueError: \\udcffxxx")
    assert failure.message.endswith("(10,000,013 characters)")
    assert max(len(failure.message), len(failure.traceback)) < 2 * MAX_MESSAGE_CHARS
    assert failure.traceback.encode()


@pytest.mark.parametrize(
    ("raised", "message"),
    [(SystemExit(3), "SystemExit: 3"), (ProcessExit(3), "ProcessExit: os._exit(3) was called")],
)
def test_exit_requests_are_reported_like_other_exceptions(raised: BaseException, message: str) -> None:
    assert classify_error(raised)[:2] == (Cause.USER_ERROR, message)

"""RemotePool with workers that die, hang or share no memory, on child processes."""

from __future__ import annotations

import os
import secrets
import signal
from collections.abc import Iterator
from pathlib import Path

import psutil
import pytest

from ripieno.cluster.shared_memory_cleanup import OWNER
from ripieno.cluster.worker_connections.chunked_tensor_transfer import CHUNK_BYTES
from ripieno.cluster.worker_connections.grpc_settings import TOKEN_FILE
from ripieno.orchestrator.engine.core.messages import Assignment, Cause, Joined, Left, Place, Result, Work
from ripieno.orchestrator.engine.storage.run_folder import SHARED_PREFIX
from ripieno.orchestrator.engine.worker_pools import pending_request_timeouts
from ripieno.orchestrator.errors import ValueStoreFull
from ripieno.protos import ripieno_pb2 as pb
from ripieno.testing.local_launcher import LocalProcesses
from tests.contract.test_pools import History
from tests.support.fork_server import get_fork_server
from tests.support.remote_pool import OwnedPool, PoolHarness, members
from tests.support.remote_worker import wait_until
from tests.support.sessions import raw_worker

pytestmark = pytest.mark.integration


NAMES = ["worker-0", "worker-1"]


@pytest.fixture
def launcher() -> LocalProcesses:
    return LocalProcesses(get_fork_server())


@pytest.fixture
def place(tmp_path: Path, launcher: LocalProcesses) -> Iterator[PoolHarness]:
    place = PoolHarness(tmp_path / "shared", NAMES, launcher=launcher, heartbeat_s=1.0)
    yield place
    place.pool.close()


@pytest.fixture(params=[True, False], ids=["shared memory", "other hosts"])
def any_place(tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[PoolHarness]:
    place = PoolHarness(tmp_path / "shared", NAMES, share=request.param)
    yield place
    place.pool.close()


def causes(results: list[Result]) -> list[Cause | None]:
    return [result.failure.cause if result.failure else None for result in results]


def test_values_pass_from_worker_to_worker(any_place: PoolHarness) -> None:
    size = 3 * CHUNK_BYTES + 1
    any_place.ask(0, "worker-0", "make", size=size)
    any_place.ask(1, "worker-1", "make", size=5)
    any_place.ask(7, "worker-1", "make", size=3)
    any_place.results(0, 1, 7)
    any_place.ask(2, "worker-1", "join", inputs=["1.out", "0.out", "7.out"])
    assert causes(any_place.results(2)) == [None]
    value = bytes(number % 251 for number in range(size))
    assert bytes(any_place.pool.folder.read("2.out")) == value[:5] + value + value[:3]


def test_work_with_a_missing_input_fails_and_its_worker_continues(any_place: PoolHarness) -> None:
    any_place.ask(0, "worker-0", "join", inputs=["7.out"])
    any_place.ask(1, "worker-0")
    assert causes(any_place.results(0, 1)) == [Cause.BAD_REPLY, None]


def test_work_cancelled_while_running_stops_and_reports_its_duration(any_place: PoolHarness, tmp_path: Path) -> None:
    any_place.ask(0, "worker-0", "wait", file=str(tmp_path / "never"))
    wait_until((tmp_path / "never.begun").exists)
    any_place.pool.cancel([0])
    (stopped,) = any_place.results(0)
    assert causes([stopped]) == [Cause.CANCELLED]
    assert stopped.computed_s > 0
    any_place.ask(1, "worker-0")
    assert causes(any_place.results(1)) == [None]


def test_a_killed_worker_loses_its_work_and_rejoins(
    place: PoolHarness, launcher: LocalProcesses, tmp_path: Path
) -> None:
    place.ask(0, "worker-0", "wait", file=str(tmp_path / "go"))
    place.ask(1, "worker-0")
    wait_until((tmp_path / "go.begun").exists)
    os.kill(launcher.pids()["worker-0"], signal.SIGKILL)
    left = place.event(Left)
    lost = place.results(0, 1)
    assert (left.worker, causes(lost)) == ("worker-0", [Cause.LOST_WORKER, Cause.PREEMPTED])  # the other had not begun
    assert place.history.events.index(left) > max(map(place.history.events.index, lost))
    assert place.event(Joined).worker == "worker-0"


def test_a_lost_workers_partial_outputs_do_not_block_the_retry(
    place: PoolHarness, launcher: LocalProcesses, tmp_path: Path
) -> None:
    place.ask(0, "worker-0", "wait", file=str(tmp_path / "go"))
    wait_until((tmp_path / "go.begun").exists)
    place.pool.folder.write("0.out", [b"written by the one that died, and other bytes"])
    os.kill(launcher.pids()["worker-0"], signal.SIGKILL)
    place.event(Left)
    (tmp_path / "go").touch()
    place.ask(0, "worker-1", "wait", file=str(tmp_path / "go"))
    place.history.until(lambda: None in causes(place.history.results))
    assert bytes(place.pool.folder.read("0.out")) == b"waited"


def test_a_killed_workers_unfinished_writes_are_freed(
    place: PoolHarness, launcher: LocalProcesses, tmp_path: Path
) -> None:
    place.ask(0, "worker-0", "draft", size=1 << 20, file=str(tmp_path / "go"))
    wait_until((tmp_path / "go.begun").exists)
    before = unfinished(place)
    os.kill(launcher.pids()["worker-0"], signal.SIGKILL)
    place.event(Left)
    assert (len(before), unfinished(place)) == (1, [])


def test_a_killed_worker_on_another_host_leaves_no_shared_memory(launcher: LocalProcesses) -> None:
    memory = Path(f"/dev/shm/test-{secrets.token_hex(4)}")
    place = PoolHarness(memory, ["worker-0"], launcher=launcher, share=False)
    try:
        (own,) = memory.parent.glob(f"{memory.name}-*")
        launcher.set_members([], place.pool)  # kills it, and starts no successor that would clean up
        wait_until(lambda: not own.exists())
    finally:
        place.pool.close()


def test_a_worker_removes_what_crashed_runs_left_on_its_host(tmp_path: Path) -> None:
    left = tmp_path / f"{SHARED_PREFIX}crashed"
    left.mkdir()
    (left / OWNER).touch()
    PoolHarness(tmp_path / "shared", ["worker-0"], share=False).pool.close()
    assert not left.exists()


def unfinished(place: PoolHarness) -> list[Path]:
    return [file for file in place.pool.folder.path.glob(".*-*") if file.stat().st_size == 1 << 20]


def test_a_stopped_worker_is_noticed_within_two_heartbeats_and_rejoins_when_continued(
    place: PoolHarness, launcher: LocalProcesses, tmp_path: Path
) -> None:
    place.ask(0, "worker-0", "wait", file=str(tmp_path / "go"))
    wait_until((tmp_path / "go.begun").exists)
    stopped = psutil.Process(launcher.pids()["worker-0"])
    before_s = place.history.batches[-1].now_s
    stopped.suspend()
    left = place.event(Left)
    assert left.worker == "worker-0"
    assert place.history.batches[-1].now_s - before_s < 2 * place.pool.endpoint.heartbeat_s + 1
    stopped.resume()
    assert place.event(Joined).worker == "worker-0"
    (tmp_path / "go").touch()  # its result is no longer awaited
    place.ask(1, "worker-0")
    assert causes(place.results(0, 1)) == [Cause.LOST_WORKER, None]


def test_a_hanging_process_is_killed_and_replaced(any_place: PoolHarness, tmp_path: Path) -> None:
    any_place.ask(0, "worker-0", "pid")
    hung = psutil.Process(int(any_place.results(0)[0].metrics["pid"]))
    any_place.ask(1, "worker-0", "wait", file=str(tmp_path / "never"), timeout_s=0.5)
    any_place.ask(2, "worker-0")
    left = any_place.event(Left)
    ended = any_place.results(1, 2)
    assert (left, causes(ended)) == (Left("worker-0", Cause.TIMEOUT), [Cause.TIMEOUT, Cause.PREEMPTED])
    assert any_place.history.events.index(left) > max(map(any_place.history.events.index, ended))
    assert any_place.event(Joined).worker == "worker-0"
    wait_until(lambda: not hung.is_running())
    any_place.ask(3, "worker-0")
    assert causes(any_place.results(3)) == [None]


def test_a_work_timeout_starts_when_earlier_work_has_finished(place: PoolHarness, tmp_path: Path) -> None:
    place.ask(0, "worker-0", "wait", file=str(tmp_path / "go"))
    place.ask(1, "worker-0", "wait", file=str(tmp_path / "go"), timeout_s=0.5)
    wait_until((tmp_path / "go.begun").exists)
    assert place.pool.wait(place.history.batches[-1].now_s + 1).events == ()
    (tmp_path / "go").touch()
    assert causes(place.results(0, 1)) == [None, None]


def test_the_launcher_is_notified_of_slow_nodes(
    place: PoolHarness, launcher: LocalProcesses, monkeypatch: pytest.MonkeyPatch
) -> None:
    slow = set[str]()
    monkeypatch.setattr(launcher, "avoid_node", slow.add)
    for name, value in (("CHECK_INTERVAL_S", 0.0), ("MIN_RESULTS", 1), ("SLOWDOWN_THRESHOLD", 0.0)):  # whoever answers
        monkeypatch.setattr(f"ripieno.orchestrator.engine.worker_pools.worker_health_checks.{name}", value)
    place.ask(0, "worker-1")
    place.results(0)
    assert slow == {"worker-1"}


def test_endless_work_times_out_even_if_assigned_before_any_result(
    place: PoolHarness, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(pending_request_timeouts, "MIN_TIMEOUT_S", 0.05)
    (tmp_path / "go").touch()
    place.ask(0, "worker-0", "wait", file=str(tmp_path / "never"))
    place.ask(1, "worker-1", "wait", file=str(tmp_path / "go"))
    assert causes(place.results(0, 1)) == [None, Cause.TIMEOUT]


def test_an_external_worker_continues_and_its_late_result_is_dropped(launcher: LocalProcesses, tmp_path: Path) -> None:
    pool = OwnedPool(tmp_path / "shared")
    launcher.set_members(members(["worker-0"], pool.endpoint), pool)
    history = History(pool)
    history.until(lambda: "worker-0" in history.free)
    wait = Work(0, 0, "wait", {}, {"file": str(tmp_path / "go")}, Place("worker-0"), timeout_s=0.1)
    pool.submit([Assignment(wait, "worker-0", 1)])
    wait_until((tmp_path / "go.begun").exists)
    history.until(lambda: bool(history.results))
    (tmp_path / "go").touch()
    pool.submit([Assignment(Work(1, 0, "noop", {}, {}, Place("worker-0")), "worker-0", 1)])
    history.until(lambda: len(history.results) == 2)
    assert causes(history.results) == [Cause.TIMEOUT, None]
    assert not any(isinstance(event, Left) for event in history.events)
    pool.close()
    launcher.close()


def test_a_wait_can_be_interrupted_by_a_signal_handler(place: PoolHarness) -> None:
    before = signal.signal(signal.SIGALRM, lambda number, frame: place.pool.interrupt())
    signal.setitimer(signal.ITIMER_REAL, 0.2)
    try:
        assert place.pool.wait(None).events == ()
    finally:
        signal.signal(signal.SIGALRM, before)


def test_closing_leaves_no_process_no_value_and_no_socket(tmp_path: Path, any_place: PoolHarness) -> None:
    any_place.ask(0, "worker-0", "make", size=10)
    any_place.ask(1, "worker-0", "pid")
    any_place.ask(2, "worker-1", "pid")
    any_place.results(0)
    children = [psutil.Process(int(reported.metrics["pid"])) for reported in any_place.results(1, 2)]
    assert {child.name() for child in children} == {*NAMES}
    any_place.pool.close()
    wait_until(lambda: not any(child.is_running() for child in children))
    assert list(tmp_path.iterdir()) == []


@pytest.mark.parametrize(
    ("kind", "params", "end"),
    [
        ("exit", {"status": 3}, "ended with status 3 without a Python exception, through os._exit or native code"),
        ("crash", {}, "crashed in native code (SIGABRT)"),
    ],
)
def test_code_that_exits_its_process_fails_as_a_user_error_and_is_not_retried_elsewhere(
    place: PoolHarness, kind: str, params: dict[str, int], end: str
) -> None:
    place.ask(0, "worker-0", kind, **params)
    place.ask(1, "worker-1", kind, **params)
    reported = [result.failure for result in place.results(0, 1)]
    assert [failure.cause for failure in reported if failure] == [Cause.USER_ERROR] * 2
    assert {failure.message for failure in reported if failure} == {f"process exit: the worker process {end}"}


def test_only_the_running_work_item_is_blamed_for_a_crash(place: PoolHarness) -> None:
    place.pool.submit(
        [
            Assignment(Work(number, 0, kind, {}, {"status": 3}), "worker-0", 1)
            for number, kind in enumerate(("exit", "noop", "noop"))
        ]
    )
    assert causes(place.results(0, 1, 2)) == [Cause.USER_ERROR, Cause.PREEMPTED, Cause.PREEMPTED]


def test_a_worker_with_full_shared_memory_stops_the_engine_but_leaves_the_run_resumable(tmp_path: Path) -> None:
    pool = OwnedPool(tmp_path / "shared")
    history = History(pool)
    token = (pool.folder.path / TOKEN_FILE).read_bytes()
    with raw_worker(pool.endpoint, host_token=token) as worker:
        worker.welcome()
        history.until(lambda: "raw-0" in history.free)
        pool.submit([Assignment(Work(0, 0, "noop", {}, {}), "raw-0", 1)])
        full = pb.Failure(cause=Cause.NO_ROOM, message="/dev/shm/r needs 9.8 kB.")
        worker.send(result=pb.Result(attempt=pb.Attempt(work_id=0, attempt=1), failure=full))
        with pytest.raises(ValueStoreFull, match=r"9.8 kB.*ripieno resume r-test"):
            pool.wait(None)
    pool.close()

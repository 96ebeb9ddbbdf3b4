"""Fault injection into real processes. Each function returns once the run has recovered or ended."""

from __future__ import annotations

import resource
from collections.abc import Callable, Mapping
from random import Random
from typing import TypeAlias

import psutil

from ripieno.orchestrator.engine.core.messages import AGGREGATOR, Cause, Joined, Left, Result
from ripieno.orchestrator.engine.journal.reader import get_segment_path, list_segments
from ripieno.orchestrator.engine.journal.records import Record
from tests.support.chaos.engine_process import REMOTE
from tests.support.chaos.faulty_run import FaultyRun
from tests.support.chaos.task import ALL
from tests.support.faults import Fault
from tests.support.faulty_tcp_proxy import Proxy

FaultInjector: TypeAlias = Callable[[FaultyRun, Random], None]

LOCAL_WORKER = "worker-0"
GUEST = "worker-9"


def count_departures(run: FaultyRun, worker: str) -> Callable[[], int]:
    return lambda: sum(isinstance(event, Left) and event.worker == worker for event in run.events())


def count_joins(run: FaultyRun, worker: str) -> Callable[[], int]:
    return lambda: sum(isinstance(event, Joined) and event.worker == worker for event in run.events())


def count_results(run: FaultyRun, worker: str) -> Callable[[], int]:
    return lambda: sum(isinstance(event, Result) and event.worker == worker for event in run.events())


def crash(run: FaultyRun, random: Random) -> None:
    victim = random.choice((LOCAL_WORKER, REMOTE))
    process = run.member(victim)
    run.until_more(count_results(run, victim))
    process.kill()
    run.until(lambda: not process.is_running() and run.member(victim).pid != process.pid)


def hang(run: FaultyRun, random: Random) -> None:
    before = count_departures(run, LOCAL_WORKER)()
    process = run.member(LOCAL_WORKER)
    run.until_more(count_results(run, LOCAL_WORKER))  # a worker that has not joined yet would not be missed
    process.suspend()
    run.until(lambda: count_departures(run, LOCAL_WORKER)() > before)


def slow(run: FaultyRun, random: Random) -> None:
    process = run.member(LOCAL_WORKER)
    process.suspend()
    run.until_more(count_results(run, REMOTE))
    process.resume()


def lost_reply(run: FaultyRun, random: Random) -> None:
    _broken_reply(run, delivered=False)


def duplicate_reply(run: FaultyRun, random: Random) -> None:
    _broken_reply(run, delivered=True)


def _broken_reply(run: FaultyRun, delivered: bool) -> None:
    run.until_more(count_results(run, REMOTE))
    run.proxy.break_reply(delivered)
    run.until_more(lambda: run.proxy.accepted)
    run.until_more(count_results(run, REMOTE), 2)


def join(run: FaultyRun, random: Random) -> None:
    run.start_external_worker(GUEST)
    run.until_more(count_results(run, GUEST))


def leave(run: FaultyRun, random: Random) -> None:
    if GUEST not in run.external_workers:
        join(run, random)
    before = count_departures(run, GUEST)()
    run.dismiss(GUEST)
    run.until(lambda: count_departures(run, GUEST)() > before)


def aggregator_lost(run: FaultyRun, random: Random) -> None:
    name = f"{AGGREGATOR}-0"
    before = count_departures(run, name)()
    run.member(name).kill()
    run.until(lambda: count_departures(run, name)() > before)


def driver_killed(run: FaultyRun, random: Random) -> None:
    run.kill_engine()
    before = run.records()
    run.start()
    run.until(lambda: len(run.records()) > len(before))
    require_prefix(run.records(), before)


def second_driver(run: FaultyRun, random: Random) -> None:
    second = run.command("resume", run.run, "--state", str(run.files.state))
    assert second.wait() == 2, run.read_output()
    assert "is being written by process" in run.read_output()


def disk_full(run: FaultyRun, random: Random) -> None:
    """Limit the engine's files to the current size of its journal."""
    assert run.engine is not None
    newest = get_segment_path(run.files.journal, list_segments(run.files.journal)[-1])
    size_bytes = newest.stat().st_size + random.randrange(500)
    psutil.Process(run.engine.pid).rlimit(resource.RLIMIT_FSIZE, (size_bytes, resource.RLIM_INFINITY))
    assert run.ended() == 1, run.read_output()
    assert "no room for " in run.read_output()
    run.dismiss_all()
    before = run.records()
    run.start()
    run.until(lambda: len(run.records()) > len(before))
    require_prefix(run.records(), before)


def torn_write(run: FaultyRun, random: Random) -> None:
    """Leave the last append incomplete, as after a power failure."""
    run.kill_engine()
    whole = run.records()
    newest = get_segment_path(run.files.journal, list_segments(run.files.journal)[-1])
    data = newest.read_bytes()
    newest.write_bytes(data[: len(data) - 1 - random.randrange(8)])
    before = run.records()
    assert len(before) == len(whole) - 1
    run.start()
    run.until(lambda: len(run.records()) > len(before))
    require_prefix(run.records(), before)
    assert "torn" in run.read_output()


def non_finite_from_one(run: FaultyRun, random: Random) -> None:
    victim = random.choice((LOCAL_WORKER, REMOTE))
    switch = run.switches / f"nan-{victim}"
    rejected = [event for event in run.events() if _is_rejected(event)]
    switch.touch()
    run.until(lambda: sum(map(_is_rejected, run.events())) > len(rejected))
    switch.unlink()


def non_finite_from_all(run: FaultyRun, random: Random) -> None:
    (run.switches / f"nan-{ALL}").touch()
    assert run.ended() == 1, run.read_output()
    (run.switches / f"nan-{ALL}").unlink()


def _is_rejected(event: object) -> bool:
    return isinstance(event, Result) and event.failure is not None and event.failure.cause is Cause.NON_FINITE


def require_prefix(records: list[Record], before: list[Record]) -> None:
    """Assert that no journaled record was lost or changed."""
    assert records[: len(before)] == before


def make_mlflow_fault(do: Callable[[Proxy], None], waits: bool) -> FaultInjector:
    """Return an injector of an MLflow fault. With `waits`, it waits until the MLflow writer has noticed."""

    def inject(run: FaultyRun, random: Random) -> None:
        assert run.mlflow is not None
        do(run.mlflow)
        if waits:
            run.until_more(run.mlflow_failures)
        run.until_more(lambda: len(run.records()), 10)

    return inject


INJECTORS: Mapping[Fault, FaultInjector] = {
    Fault.CRASH: crash,
    Fault.HANG: hang,
    Fault.SLOW: slow,
    Fault.LOST_REPLY: lost_reply,
    Fault.DUPLICATE_REPLY: duplicate_reply,
    Fault.JOIN: join,
    Fault.LEAVE: leave,
    Fault.AGGREGATOR_LOST: aggregator_lost,
    Fault.DRIVER_KILLED: driver_killed,
    Fault.SECOND_DRIVER: second_driver,
    Fault.DISK_FULL: disk_full,
    Fault.TORN_WRITE: torn_write,
    Fault.MLFLOW_ABSENT: make_mlflow_fault(Proxy.cut, waits=True),
    Fault.MLFLOW_HANGING: make_mlflow_fault(Proxy.stall, waits=False),
    Fault.MLFLOW_FAILING: make_mlflow_fault(Proxy.fail, waits=True),
    Fault.MLFLOW_SLOW: make_mlflow_fault(lambda proxy: proxy.slow(0.2), waits=False),
    Fault.MLFLOW_BACK: make_mlflow_fault(Proxy.heal, waits=False),
    Fault.NON_FINITE_FROM_ONE: non_finite_from_one,
    Fault.NON_FINITE_FROM_ALL: non_finite_from_all,
}

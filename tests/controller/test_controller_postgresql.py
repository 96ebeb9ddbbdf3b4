"""Controllers on several hosts that share a queue in PostgreSQL."""

from __future__ import annotations

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from random import Random
from subprocess import CalledProcessError
from tempfile import TemporaryDirectory
from threading import Event, Thread

import pytest
from msgspec import structs
from sqlalchemy import func, select, text

from ripieno.orchestrator.controller import leader_election
from ripieno.orchestrator.controller.auth import UserStore
from ripieno.orchestrator.controller.database import SILENCE_MS, QueueUnusable, connect
from ripieno.orchestrator.controller.engine_processes import EngineExit
from ripieno.orchestrator.controller.leader_election import acquire_leadership
from ripieno.orchestrator.controller.run_queue import Entry, NameTaken, Queue, has_allocation
from tests.controller.test_controller import Cluster, entry
from tests.support.postgresql import Server, find_pgbouncer, find_programs
from tests.support.remote_worker import wait_until

pytestmark = [
    pytest.mark.integration,
    pytest.mark.skipif(find_programs() is None, reason="PostgreSQL is not installed"),
]


@pytest.fixture
def server() -> Iterator[Server]:
    with TemporaryDirectory(dir="/tmp") as folder:  # private permissions
        server = Server(Path(folder))
        server.start()
        yield server
        with suppress(CalledProcessError):
            server.stop()


def test_one_controller_leads_and_the_next_takes_over_when_it_or_its_connection_dies(
    server: Server, tmp_path: Path
) -> None:
    own, other = Queue(tmp_path / "a", server.url), Queue(tmp_path / "b", server.url)
    assert UserStore(other).identity() == UserStore(own).identity()
    own.add(Entry(run="run", spec={"seed": 1}, cwd="", folder="", kind="CPU", submitted_s=1e9 + 0.25))
    assert other.get("run") == own.get("run")
    with pytest.raises(NameTaken):
        other.add(Entry(run="run", spec={"seed": 2}, cwd="", folder="", kind="CPU", submitted_s=0.0))

    stands_by, leads, lost = Event(), Event(), Event()

    def second() -> None:
        with acquire_leadership(other, stands_by.set) as lead:
            leads.set()
            while lead.is_leading():
                lost.wait(0.05)
            lost.set()

    thread = Thread(target=second, daemon=True)
    with acquire_leadership(own, lambda: pytest.fail("nobody else is at it")) as lead:
        thread.start()
        assert stands_by.wait(100)
        assert lead.is_leading()
        assert not leads.is_set()
    assert leads.wait(100)
    server.stop()
    assert lost.wait(100)
    thread.join()
    with pytest.raises(QueueUnusable) as raised:
        own.open()
    assert "test@127.0.0.1" in str(raised.value)
    server.start()
    assert [entry.run for entry in own.open()] == ["run"]


def test_a_leader_that_may_have_been_replaced_stops_writing(server: Server, tmp_path: Path) -> None:
    queue = Queue(tmp_path, server.url)
    queue.add(Entry(run="run", spec={}, cwd="", folder="", kind="CPU", submitted_s=0.0))
    with acquire_leadership(queue, lambda: pytest.fail("nobody else is at it")) as lead:
        lead.queue.change("run", why="it is next")
        server.stop()
        server.start()
        for _ in range(2):
            with pytest.raises(QueueUnusable):
                lead.queue.change("run", why="it is not")
        assert not lead.is_leading()
    assert queue.get("run").why == "it is next"


def test_listings_show_changes_by_any_controller(server: Server, tmp_path: Path) -> None:
    queue, other = Queue(tmp_path, server.url), Queue(tmp_path, server.url)
    random, names = Random(0), [str(number) for number in range(12)]
    for _ in range(100):
        if other.find(run := random.choice(names)) is None:
            other.add(structs.replace(entry(run), user=random.choice("ab"), submitted_s=random.random()))
        elif random.random() < 0.2:
            with other.remove_on_success(run):
                pass
        else:
            other.change(
                run, status=random.choice(["waiting", "running", "paused", "done"]), deaths=random.randrange(2)
            )
        unfinished = [one for one in other.list_all() if one.status != "done"]
        first = sorted(unfinished, key=lambda one: 0 if has_allocation(one) else 1 if one.user == "a" else 2)[:5]
        assert queue.list_first("a", 5) == [one for one in unfinished if one in first]
        assert queue.open() == unfinished
        assert queue.list_allocated() == [*filter(has_allocation, unfinished)]
        assert queue.list_finished(2) == [one for one in reversed(other.list_all()) if one.status == "done"][:2]


def open_queue(state: Path, url: str) -> str:
    return UserStore(Queue(state, url)).identity().token


def test_controllers_that_start_together_on_an_empty_database_agree(server: Server, tmp_path: Path) -> None:
    with ThreadPoolExecutor(4) as pool:
        assert len(set(pool.map(open_queue, [tmp_path] * 4, [server.url] * 4))) == 1


def test_nul_bytes_do_not_stop_the_queue(server: Server, tmp_path: Path) -> None:
    queue = Queue(tmp_path, server.url)
    cluster = Cluster(queue, {"CPU": 1})
    queue.add(structs.replace(entry("a"), retries=0, account="a\x00", spec={"task": "\x00"}))
    queue.add(entry("b"))
    cluster.look(1.0)
    cluster.engines.ended("a", "")
    cluster.engines.ends["a"] = EngineExit("", "bad record \x00")
    cluster.look(2.0)
    assert [queue.get(run).status for run in "ab"] == ["failed", "running"]
    assert "bad record" in queue.get("a").why
    assert queue.find("\x00") is None


@pytest.fixture(params=["direct", "transaction", pytest.param("session", marks=pytest.mark.soak)])
def url(request: pytest.FixtureRequest, server: Server) -> Iterator[str]:
    """The database's URL: a direct one, or that of PgBouncer in a pool mode."""
    if request.param == "direct":
        yield server.url
        return
    if find_pgbouncer() is None:
        pytest.skip("PgBouncer is not installed")
    with server.start_pooler(request.param) as pooled:
        yield pooled


def refuse_to_wait() -> None:
    raise BlockingIOError


def can_lead(queue: Queue) -> bool:
    with suppress(BlockingIOError), acquire_leadership(queue, refuse_to_wait) as lead:
        return lead.is_leading()
    return False


def test_one_controller_leads_and_schedules_at_a_time(url: str, tmp_path: Path) -> None:
    queues = [Queue(tmp_path, url), Queue(tmp_path, url)]
    for term, (own, other) in enumerate([queues, queues[::-1]]):
        with acquire_leadership(own, lambda: None) as lead:
            cluster = Cluster(lead.queue, {"CPU": 1})
            for number in range(8):  # psycopg prepares a statement at its sixth use
                assert not can_lead(other)
                other.add(entry(run := f"{term}-{number}"))
                cluster.look(2.0 * number + 1)
                cluster.engines.ended(run, "done")
                cluster.look(2.0 * number + 2)
                assert own.get(run).status == other.get(run).status == "done"
            assert lead.is_leading()


def test_a_controller_and_one_of_an_earlier_release_exclude_each_other(
    server: Server, url: str, tmp_path: Path
) -> None:
    queue = Queue(tmp_path, url)
    released_election = select(func.pg_try_advisory_lock(0x72697069656E6F))
    with connect(server.url, autocommit=True).connect() as earlier:
        with acquire_leadership(queue, refuse_to_wait):
            assert not earlier.scalar(released_election)
            holding_back_vacuum = text(
                "SELECT count(*) FROM pg_stat_activity WHERE state = 'idle in transaction' "
                "AND (backend_xmin IS NOT NULL OR backend_xid IS NOT NULL)"
            )
            assert earlier.scalar(holding_back_vacuum) == 0
        wait_until(lambda: earlier.scalar(released_election))
        assert not can_lead(queue)


def test_a_successor_waits_for_the_former_leaders_last_write(url: str, tmp_path: Path) -> None:
    queue = Queue(tmp_path, url)
    queue.add(entry("run"))

    def read_as_leader() -> str:
        with acquire_leadership(queue, lambda: None) as lead:
            return lead.queue.get("run").why

    locks = "FROM pg_locks WHERE locktype = 'advisory'"
    with ThreadPoolExecutor(1) as pool, acquire_leadership(queue, refuse_to_wait) as former:
        with former.queue.transaction() as connection:
            queue.execute(text(f"SELECT pg_terminate_backend(pid) {locks} AND mode = 'ExclusiveLock'"))
            read = pool.submit(read_as_leader)
            wait_until(lambda: read.done() or queue.execute(text(f"SELECT 1 {locks} AND NOT granted")))
            connection.execute(text("UPDATE runs SET why = 'last'"))
        assert read.result() == "last"
        with pytest.raises(QueueUnusable):
            former.queue.change("run", why="too late")


def test_a_frozen_leader_is_replaced(url: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A host that vanishes altogether is covered by tests/controller/test_controller_load.py."""
    queue = Queue(tmp_path, url)
    monkeypatch.setattr(leader_election, "PING_S", 3600.0)
    monkeypatch.setattr(leader_election, "SILENCE_MS", 1500)
    with acquire_leadership(queue, lambda: None) as frozen:
        monkeypatch.setattr(leader_election, "SILENCE_MS", SILENCE_MS)
        with acquire_leadership(queue, lambda: None) as successor:
            assert (frozen.is_leading(), successor.is_leading()) == (False, True)
            with successor.queue.transaction() as connection:
                assert connection.exec_driver_sql("SHOW idle_in_transaction_session_timeout").scalar() == "15s"

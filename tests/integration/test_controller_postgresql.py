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

from ripieno.orchestrator.controller import leader_election
from ripieno.orchestrator.controller.auth import UserStore
from ripieno.orchestrator.controller.database import QueueUnusable
from ripieno.orchestrator.controller.engine_processes import EngineExit
from ripieno.orchestrator.controller.leader_election import acquire_leadership
from ripieno.orchestrator.controller.run_queue import Entry, NameTaken, Queue, has_allocation
from tests.support.postgresql import Server, find_programs
from tests.unit.controller.test_controller import Cluster, entry

pytestmark = pytest.mark.skipif(find_programs() is None, reason="PostgreSQL is not installed")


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


def test_a_frozen_leader_is_replaced(server: Server, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A host that vanishes altogether is covered by tests/e2e/test_controller_load.py."""
    queue = Queue(tmp_path, server.url)
    monkeypatch.setattr(leader_election, "PING_S", 3600.0)
    with acquire_leadership(queue, lambda: None) as frozen:
        with frozen.queue.transaction() as connection:
            assert connection.exec_driver_sql("SHOW idle_session_timeout").scalar() == "15s"
            connection.exec_driver_sql("SET idle_session_timeout = 100")
        with acquire_leadership(queue, lambda: None) as successor:
            assert (frozen.is_leading(), successor.is_leading()) == (False, True)

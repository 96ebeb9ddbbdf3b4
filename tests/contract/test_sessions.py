"""The contract of a session on every transport. A new transport subclasses SessionContract and supplies `dial`."""

from __future__ import annotations

import errno
import os
from collections.abc import Callable, Iterator
from pathlib import Path
from threading import Thread
from typing import Any, TypeAlias

import pytest

from ripieno.cluster.shared_memory import SharedFolder
from ripieno.cluster.worker_connections import ReceivedWork, SessionCredentials, WorkerSession
from ripieno.cluster.worker_connections.chunked_tensor_transfer import CHUNK_BYTES
from ripieno.cluster.worker_connections.federated_site_authentication import Sites
from ripieno.cluster.worker_connections.grpc_server import SessionServer
from ripieno.protos import ripieno_pb2 as pb
from tests.support.remote_worker import wait_until
from tests.support.sessions import PeerAnswered, PeerJoined, PeerLeft, Recorder, assignment
from tests.support.sites import load_credentials, make_authority, make_site_settings

Dial: TypeAlias = Callable[..., WorkerSession]
SIZES = [0, 1, CHUNK_BYTES - 1, CHUNK_BYTES, CHUNK_BYTES + 1, 3 * CHUNK_BYTES + 7]


def done(given: ReceivedWork, **outputs: str) -> pb.Result:
    return pb.Result(attempt=given.assignment.attempt, outputs=outputs, metrics={"loss": 0.5}, computed_s=0.25)


def take(session: WorkerSession) -> ReceivedWork:
    given = session.take()
    assert given is not None
    return given


class SessionContract:
    host = ""
    share = True
    sites: Sites | None = None

    def endpoint(self, server: SessionServer, worker: str) -> SessionCredentials:
        return server.endpoint

    @pytest.fixture
    def folder(self, tmp_path: Path) -> Iterator[SharedFolder]:
        folder = SharedFolder(tmp_path / "shared", create=True)
        yield folder
        folder.close()

    @pytest.fixture
    def events(self) -> Recorder:
        return Recorder()

    @pytest.fixture
    def server(self, tmp_path: Path, folder: SharedFolder, events: Recorder) -> Iterator[SessionServer]:
        server = SessionServer("r-test", tmp_path / "shared", events, heartbeat_s=1.0, host=self.host, sites=self.sites)
        yield server
        server.close()

    @pytest.fixture
    def dial(self, server: SessionServer) -> Iterator[Dial]:
        sessions: list[WorkerSession] = []

        def dial(worker: str = "worker-0", **options: Any) -> WorkerSession:
            sessions.append(WorkerSession(self.endpoint(server, worker), worker, share=self.share, **options))
            return sessions[-1]

        yield dial
        for session in sessions:
            session.close()

    @pytest.fixture
    def session(self, dial: Dial) -> WorkerSession:
        return dial()

    def test_a_peer_has_the_attributes_of_its_hello(self, dial: Dial, events: Recorder) -> None:
        dial("site-7", role="aggregator", slots=2, labels={"zone": "a"})
        joined = events.next()
        assert isinstance(joined, PeerJoined)
        assert (joined.peer.worker, joined.peer.role, joined.peer.slots) == ("site-7", "aggregator", 2)
        assert joined.peer.labels == {"zone": "a"}
        assert joined.peer.shares is self.share

    def test_work_and_results_arrive_unchanged(self, session: WorkerSession, events: Recorder) -> None:
        peer = events.next().peer
        given_out = [assignment(number) for number in range(100)]
        peer.assign(given_out[:60])
        peer.assign(given_out[60:])
        for sent in given_out:
            given = take(session)
            assert given.assignment == sent
            session.answer(given, done(given))
            answered = events.next()
            assert isinstance(answered, PeerAnswered)
            assert answered.damage == ""
            assert answered.result == done(given)

    @pytest.mark.parametrize("size_bytes", SIZES)
    def test_inputs_arrive_with_the_work_and_outputs_with_the_result(
        self, session: WorkerSession, events: Recorder, folder: SharedFolder, size_bytes: int
    ) -> None:
        value = bytes(number % 251 for number in range(size_bytes))
        folder.write("0.weights", [value])
        events.next().peer.assign([assignment(1, weights="0.weights")])
        given = take(session)
        read = session.folder.read("0.weights")
        assert read == value
        session.folder.write("1.gradient", [read, b"!"])
        session.answer(given, done(given, gradient="1.gradient"))
        assert events.next().damage == ""
        assert folder.read("1.gradient") == value + b"!"

    def test_a_value_that_the_engine_cannot_store_fails_only_its_result(
        self, session: WorkerSession, events: Recorder, server: SessionServer, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        def fail(name: str, parts: object) -> None:
            raise OSError(errno.EFBIG, os.strerror(errno.EFBIG), name)

        monkeypatch.setattr(server._folder, "write", fail)
        events.next().peer.assign([assignment(1), assignment(2)])
        first, second = take(session), take(session)
        session.folder.write("1.gradient", [b"g"])
        session.answer(first, done(first, gradient="1.gradient"))
        session.answer(second, done(second))
        assert ("File too large" in events.next().damage) is not self.share  # shared memory needs no write
        assert events.next().damage == ""

    def test_a_worker_may_free_values_that_the_engine_has_released(
        self, session: WorkerSession, events: Recorder, folder: SharedFolder
    ) -> None:
        peer = events.next().peer
        for version in range(5):
            folder.remove([f"{version - 1}.weights"])
            folder.write(f"{version}.weights", [b"w" * version])
            peer.assign([assignment(version, weights=f"{version}.weights")])
            given = take(session)
            assert session.folder.names() == [f"{version}.weights"]
            session.answer(given, done(given))
            events.next()

    def test_a_value_may_stay_on_its_worker_until_it_is_released(
        self, session: WorkerSession, events: Recorder, folder: SharedFolder
    ) -> None:
        """An engine that shares the worker's memory has it all the same."""
        peer = events.next().peer
        peer.assign([assignment(1)])
        given = take(session)
        session.folder.write("1.residual", [b"a long one"])
        session.answer(given, done(given, residual="1.residual"), {"1.residual": b"a mark"})
        assert events.next().damage == ""
        assert folder.read("1.residual") == (b"a long one" if self.share else b"a mark")
        peer.assign([assignment(2, residual="1.residual")])
        given = take(session)
        assert session.folder.read("1.residual") == b"a long one"
        folder.remove(["1.residual"])
        peer.assign([assignment(3)])
        session.answer(given, done(given))
        take(session)
        assert "1.residual" not in session.folder

    def test_a_result_counts_once(self, session: WorkerSession, events: Recorder) -> None:
        peer = events.next().peer
        peer.assign([assignment(1), assignment(2)])
        first, second = take(session), take(session)
        session.answer(first, done(first))
        session.answer(first, done(first))
        session.answer(second, done(second))
        assert [events.next().result.attempt.work_id for _ in range(2)] == [1, 2]
        assert events.is_empty()

    def test_pending_work_can_be_cancelled(self, session: WorkerSession, events: Recorder) -> None:
        peer = events.next().peer
        peer.assign([assignment(1), assignment(2), assignment(3)])
        started = take(session)
        peer.cancel([(1, 1), (2, 1)])
        cancelled = events.next()
        assert (cancelled.result.attempt.work_id, cancelled.result.failure.cause) == (2, "cancelled")
        session.answer(started, done(started))
        assert events.next().result == done(started)
        assert take(session).assignment.attempt.work_id == 3

    def test_work_cancelled_while_running_is_interrupted(self, session: WorkerSession, events: Recorder) -> None:
        peer = events.next().peer
        peer.assign([assignment(1), assignment(2)])
        started = take(session)
        assert not session.interrupted()
        peer.cancel([(1, 1)])
        wait_until(session.interrupted)
        session.answer(started, done(started))
        assert events.next().result == done(started)
        take(session)
        assert not session.interrupted()

    def test_a_graceful_exit_is_reported_after_the_workers_results(self, dial: Dial, events: Recorder) -> None:
        session = dial()
        events.next().peer.assign([assignment(1)])
        given = take(session)
        session.answer(given, done(given))
        session.close("enough")
        assert events.next().result == done(given)
        left = events.next()
        assert isinstance(left, PeerLeft)
        assert "enough" in left.reason

    def test_closing_the_server_ends_its_workers_sessions(
        self, session: WorkerSession, events: Recorder, server: SessionServer
    ) -> None:
        events.next()
        waiting = Thread(target=session.take)
        waiting.start()
        server.close()
        waiting.join(5)
        assert session.take() is None

    def test_a_dismissed_worker_leaves_immediately(
        self, session: WorkerSession, events: Recorder, server: SessionServer
    ) -> None:
        peer = events.next().peer
        server.dismiss("worker-0", "its process died")
        assert events.next() == PeerLeft(peer, "its process died")
        assert session.take() is None

    def test_a_new_process_replaces_the_older_one_of_the_same_name(self, dial: Dial, events: Recorder) -> None:
        older = dial()
        first = events.next().peer
        newer = dial()
        left, joined = events.next(), events.next()
        assert isinstance(left, PeerLeft)
        assert left.peer is first
        joined.peer.assign([assignment(1)])
        assert take(newer).assignment == assignment(1)
        assert older.take() is None


class TestSharedMemory(SessionContract):
    """A worker on the engine's host, which sends frames over a Unix socket."""


class TestUnixSocketOnly(SessionContract):
    """The engine's socket is reachable but its shared memory is not. This and all following use gRPC."""

    share = False


class TestTls(SessionContract):
    """A worker of another host."""

    host, share = "127.0.0.1", False


class TestSite(SessionContract):
    """A worker that connects on its own, over mutual TLS."""

    share = False

    @pytest.fixture(autouse=True)
    def _authority(self, tmp_path: Path) -> None:
        self.folder_of_authority = make_authority(tmp_path / "authority", "worker-0", "site-7")
        self.sites = make_site_settings(self.folder_of_authority, "worker-0", "site-7", settings=b'{"task": "t"}')

    def endpoint(self, server: SessionServer, worker: str) -> SessionCredentials:
        folder = self.folder_of_authority
        return load_credentials(folder, worker, server.sites_at, folder.parent / "memory")

    def test_a_peer_has_the_attributes_of_its_hello(self, dial: Dial, events: Recorder) -> None:
        """A site cannot choose its role and slots."""
        dial("site-7", labels={"zone": "a"})
        peer = events.next().peer
        assert (peer.worker, peer.role, peer.slots, peer.labels) == ("site-7", "worker", 1, {"zone": "a"})
        assert (peer.site, peer.shares, peer.local) == (True, False, False)

    def test_a_site_receives_the_settings_of_a_launched_worker(self, session: WorkerSession) -> None:
        welcome = session.welcome()
        assert welcome == pb.Welcome(run="r-test", settings=b'{"task": "t"}', heartbeat_s=1.0, interleaves=True)

    def test_a_replaced_process_is_notified(self, dial: Dial, events: Recorder) -> None:
        older = dial()
        older.welcome()
        dial()
        assert older.take() is None
        assert older.replaced
        assert "worker-0" in older.ended

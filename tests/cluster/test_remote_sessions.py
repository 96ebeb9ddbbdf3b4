"""Broken streams, malformed messages and unauthorized workers."""

from __future__ import annotations

import os
import re
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any
from zlib import crc32

import grpc
import pytest
from structlog.testing import capture_logs

from ripieno.cluster.shared_memory import SharedFolder
from ripieno.cluster.worker_connections import ReceivedWork, Refused, WorkerSession
from ripieno.cluster.worker_connections.grpc_server import MAX_MISSED_HEARTBEATS, SessionServer
from ripieno.cluster.worker_connections.grpc_settings import PROTOCOL, SERVER_NAME, TOKEN_FILE
from ripieno.cluster.worker_connections.self_signed_certificate import make_certificate
from ripieno.protos import ripieno_pb2 as pb
from tests.support.faulty_tcp_proxy import Proxy
from tests.support.remote_worker import wait_until
from tests.support.sessions import PeerAnswered, PeerJoined, PeerLeft, Recorder, assignment, raw_worker

pytestmark = pytest.mark.integration


HEARTBEAT_S = 1.0


@pytest.fixture
def folder(tmp_path: Path) -> Iterator[SharedFolder]:
    folder = SharedFolder(tmp_path / "shared", create=True)
    yield folder
    folder.close()


@pytest.fixture
def events() -> Recorder:
    return Recorder()


@pytest.fixture
def server(tmp_path: Path, folder: SharedFolder, events: Recorder) -> Iterator[SessionServer]:
    server = SessionServer("r-test", tmp_path / "shared", events, heartbeat_s=HEARTBEAT_S, host="127.0.0.1")
    yield server
    server.close()


@pytest.fixture
def proxy(server: SessionServer) -> Iterator[Proxy]:
    proxy = Proxy(server.endpoint.address)
    yield proxy
    proxy.close()


def take(session: WorkerSession, work_id: int) -> ReceivedWork:
    given = session.take()
    assert given is not None
    assert given.assignment.attempt.work_id == work_id
    return given


def answer(session: WorkerSession, given: ReceivedWork, *outputs: str) -> None:
    session.answer(
        given, pb.Result(attempt=given.assignment.attempt, outputs={name.partition(".")[2]: name for name in outputs})
    )


@pytest.mark.parametrize(
    ("wrong", "reason"),
    [
        ({"secret": "guessed"}, "secret"),
        ({"run": "r-other"}, "'r-other'.*'r-test'"),
        ({"protocol": 99}, rf"version 99.* {PROTOCOL}\b"),
        ({"slots": 0}, "0 slots"),
        ({"worker": ""}, "no Hello"),
        ({"worker": "../../x"}, "name .*255"),
        ({"worker": "w" * 300}, "name .*255"),
        ({"role": "r" * 100}, "role .*64"),
        ({"labels": {"a": "b" * 5000}}, "labels .*4096 bytes"),
        ({"process": b"p" * 100}, "process .*64 bytes"),
        ({"slots": 2**32 - 1}, "4294967295 work items"),
    ],
    ids=lambda value: next(iter(value)) if isinstance(value, dict) else "",
)
def test_an_unauthorized_worker_is_rejected_and_the_reason_is_logged(
    server: SessionServer, events: Recorder, wrong: dict[str, Any], reason: str
) -> None:
    with capture_logs() as logs, raw_worker(server.endpoint, **wrong) as worker:
        assert worker.receive() is None
        assert worker.error is not None
        assert worker.error.code() is grpc.StatusCode.PERMISSION_DENIED
    assert [log["event"] for log in logs if re.search(reason, str(log.get("reason")))] == ["session_refused"]
    assert events.is_empty()


def test_a_rejected_worker_does_not_retry(server: SessionServer) -> None:
    with (
        WorkerSession(replace(server.endpoint, secret="guessed"), "worker-0") as session,
        pytest.raises(Refused, match=r"worker-0: .*secret"),
    ):
        session.take()


def test_a_worker_sends_no_secret_to_an_engine_with_a_wrong_certificate(server: SessionServer, proxy: Proxy) -> None:
    """A wrong secret would be rejected by the engine; here the secret is never sent."""
    impostor = replace(server.endpoint, address=proxy.address, certificate=make_certificate(SERVER_NAME)[1].decode())
    with capture_logs() as logs, WorkerSession(impostor, "worker-0", share=False):
        wait_until(lambda: proxy.accepted >= 2)  # so the first attempt has failed
    assert logs == []


def test_messages_of_another_epoch_are_ignored_and_counted(server: SessionServer, events: Recorder) -> None:
    with raw_worker(server.endpoint) as worker:
        assert not worker.welcome().resumed
        events.next().peer.assign([assignment(1)])
        worker.receive()
        foreign = pb.Result(attempt=pb.Attempt(work_id=1, attempt=1), computed_s=1.0)
        own = pb.Result(attempt=pb.Attempt(work_id=1, attempt=1), computed_s=2.0)
        worker.send(epoch=worker.epoch - 1, result=foreign)
        worker.send(epoch=worker.epoch + 1, result=foreign)
        worker.send(result=own)
        assert events.next().result == own
    assert server.foreign == 2


def test_unexpected_and_duplicate_results_are_dropped(server: SessionServer, events: Recorder) -> None:
    with raw_worker(server.endpoint) as worker:
        worker.welcome()
        events.next().peer.assign([assignment(1), assignment(2)])
        for number in (7, 1, 1, 2):
            worker.send(result=pb.Result(attempt=pb.Attempt(work_id=number, attempt=1)))
        assert [events.next().result.attempt.work_id for _ in range(2)] == [1, 2]
        assert events.is_empty()


@pytest.mark.parametrize(
    ("damaged", "reason"),
    [
        ({"data": b"valuE"}, "checksum"),
        ({"offset": 3}, "offset 3, expected 0"),
        ({"size_bytes": 4}, "size of 4 bytes"),
        ({"size_bytes": 1 << 60}, "--shm-size"),
        ({"name": "1.other"}, "before uploading"),
    ],
    ids=["changed", "lost its beginning", "too long", "far too long", "never came"],
)
def test_a_damaged_value_fails_only_the_result_that_names_it(
    server: SessionServer, events: Recorder, folder: SharedFolder, damaged: dict[str, Any], reason: str
) -> None:
    chunk: dict[str, Any] = {"name": "1.out", "offset": 0, "size_bytes": 5, "data": b"value", "crc32": crc32(b"value")}
    with raw_worker(server.endpoint) as worker:
        worker.welcome()
        events.next().peer.assign([assignment(1), assignment(2)])
        worker.send(chunk=pb.Chunk(**{**chunk, **damaged}))
        worker.send(result=pb.Result(attempt=pb.Attempt(work_id=1, attempt=1), outputs={"out": "1.out"}))
        worker.send(chunk=pb.Chunk(**{**chunk, "name": "2.out"}))
        worker.send(result=pb.Result(attempt=pb.Attempt(work_id=2, attempt=1), outputs={"out": "2.out"}))
        assert reason in events.next().damage
        assert events.next().damage == ""
    assert bytes(folder.read("2.out")) == b"value"
    assert "1.out" not in folder


@pytest.mark.parametrize("shares", [True, False], ids=["shared memory", "chunks"])
@pytest.mark.parametrize(
    ("output", "value", "reason"),
    [
        ("weights", "../../x", "the worker sent data named ../../x, which is not an output"),
        ("../../x", "1.../../x", "the worker sent data named 1.../../x, which is not an output"),
        ("weights", "given.start", "the worker sent data named given.start, which is not an output"),
        ("weights", "1.other", "the worker sent data named 1.other, which is not an output"),
        ("weights", "1.weights", "the worker reported a result before uploading its output 1.weights"),
        (
            "w" * 300,
            f"1.{'w' * 300}",
            f"the worker sent data named 1.{'w' * 78}… (302 characters), which is not an output",
        ),
    ],
    ids=["a path", "a path as an output", "an input", "another name", "not there", "too long"],
)
def test_an_upload_that_is_not_an_output_of_assigned_work_is_rejected_even_with_the_secret(
    server: SessionServer, events: Recorder, folder: SharedFolder, output: str, value: str, reason: str, shares: bool
) -> None:
    folder.write("given.start", [b"start"])
    token = (folder.path / TOKEN_FILE).read_bytes() if shares else b""
    with raw_worker(server.endpoint, host_token=token) as worker:
        worker.welcome()
        events.next().peer.assign([assignment(1)])
        worker.send(result=pb.Result(attempt=pb.Attempt(work_id=1, attempt=1), outputs={output: value}))
        assert events.next().damage.startswith(reason)
        worker.send(goodbye=pb.Goodbye(reason="x" * 100_000))
        assert len(events.next().reason) < 2000


def test_a_silent_worker_is_disconnected_after_the_timeout(server: SessionServer, events: Recorder) -> None:
    with raw_worker(server.endpoint) as worker:
        worker.welcome()
        events.next()
        left = events.next()
    assert re.search(f"heartbeat.* {MAX_MISSED_HEARTBEATS * HEARTBEAT_S:g} s$", left.reason)


def test_a_timely_reconnect_loses_and_repeats_nothing(
    server: SessionServer, events: Recorder, proxy: Proxy, folder: SharedFolder
) -> None:
    folder.write("0.weights", [bytes(1 << 20)])
    endpoint = replace(server.endpoint, address=proxy.address)
    with WorkerSession(endpoint, "site-0", share=False) as session:
        peer = events.next().peer
        peer.assign([assignment(number, weights="0.weights") for number in (1, 2)])
        done_meanwhile, done_later = take(session, 1), take(session, 2)
        for name in ("1.out", "2.out"):
            session.folder.write(name, [name.encode()])
        proxy.cut()
        wait_until(lambda: peer.stream is None)
        peer.assign([assignment(3, weights="0.weights")])  # assigned while it is disconnected
        answer(session, done_meanwhile, "1.out")
        proxy.heal()
        answered = events.next()
        assert isinstance(answered, PeerAnswered), "the peer neither left nor rejoined"
        assert (answered.peer, answered.damage) == (peer, "")
        given = take(session, 3)
        assert bytes(session.folder.read("0.weights")) == bytes(1 << 20)
        answer(session, done_later, "2.out")
        assert events.next().damage == ""
        assert [bytes(folder.read(name)) for name in ("1.out", "2.out")] == [b"1.out", b"2.out"]
        answer(session, given)
        assert events.next().result.attempt.work_id == 3
        assert events.is_empty()


def test_a_worker_that_does_not_reconnect_in_time_is_dropped(
    server: SessionServer, events: Recorder, proxy: Proxy, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("ripieno.cluster.worker_connections.grpc_server.GRACE_S", 0.3)
    with WorkerSession(replace(server.endpoint, address=proxy.address), "site-0", share=False) as session:
        first = events.next().peer
        first.assign([assignment(1)])
        forgotten = take(session, 1)
        proxy.cut()
        assert "within 0.3 s" in events.next().reason
        proxy.heal()
        second = events.next().peer
        assert second is not first
        answer(session, forgotten)
        second.assign([assignment(1, attempt=2)])
        answer(session, take(session, 1))
        assert events.next().result.attempt.attempt == 2


@pytest.mark.parametrize("left", ["nothing", "another engine's", "another user's"])
def test_a_stale_folder_is_not_mistaken_for_the_engines_shared_memory(
    server: SessionServer, events: Recorder, tmp_path: Path, left: str
) -> None:
    """A killed engine leaves such a folder on its host when the run resumes on another."""
    if left == "another user's" and os.geteuid() != 0:
        pytest.skip("only root can give files away")
    existing = tmp_path / "there"
    if left != "nothing":
        existing.mkdir(mode=0o700)
        token = Path(server.endpoint.folder, TOKEN_FILE).read_bytes()
        (existing / TOKEN_FILE).write_bytes(b"of another" if left == "another engine's" else token)
        if left == "another user's":
            os.chown(existing, 12345, 12345)
    with WorkerSession(replace(server.endpoint, folder=str(existing)), "worker-0") as session:
        assert events.next().peer.shares is False
        assert session.folder.path != existing


def test_a_new_engine_rejects_results_of_the_old_engines_work(server: SessionServer, events: Recorder) -> None:
    with raw_worker(server.endpoint, last_epoch=12345, held=[pb.Attempt(work_id=9, attempt=1)]) as worker:
        assert not worker.welcome().resumed
        worker.send(result=pb.Result(attempt=pb.Attempt(work_id=9, attempt=1)))
        events.next().peer.assign([assignment(9, attempt=2)])
        worker.send(result=pb.Result(attempt=pb.Attempt(work_id=9, attempt=2)))
        assert events.next().result.attempt.attempt == 2


def test_a_stale_process_does_not_replace_its_successor(server: SessionServer, events: Recorder) -> None:
    with raw_worker(server.endpoint), raw_worker(server.endpoint) as newer:
        newer.welcome()
        assert [type(events.next()) for _ in range(3)] == [PeerJoined, PeerLeft, PeerJoined]
        with raw_worker(server.endpoint, last_epoch=12345) as stale:
            assert stale.receive() is None
            assert stale.error is not None
            assert re.search("newer process.* raw-0", stale.error.details())
        assert events.is_empty()

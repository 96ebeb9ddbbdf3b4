"""Tensor transfers between hosts: sent once per link, resumed after a break, and never blocking control messages."""

from __future__ import annotations

import random
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from dataclasses import dataclass, replace
from pathlib import Path

import pytest
import torch

from ripieno.cluster.shared_memory import SharedFolder
from ripieno.cluster.worker_connections import Peer, ReceivedWork, WorkerSession
from ripieno.cluster.worker_connections.chunked_tensor_transfer import ChunkAssembler
from ripieno.cluster.worker_connections.grpc_server import SessionServer
from ripieno.protos import ripieno_pb2 as pb
from ripieno.trainers.tensors.safetensors_encoding import encode
from tests.support.faulty_tcp_proxy import Proxy
from tests.support.remote_worker import wait_until
from tests.support.sessions import Recorder, assignment, raw_worker

pytestmark = pytest.mark.integration


SIZE = 8 << 20
VALUE = random.Random(0).randbytes(SIZE)
UP, DOWN = True, False


@dataclass
class Link:
    """A worker behind a proxy of its own, and the engine's view of it."""

    session: WorkerSession
    peer: Peer
    proxy: Proxy

    def take(self) -> ReceivedWork:
        given = self.session.take()
        assert given is not None
        return given

    def break_halfway(self, receiver: ChunkAssembler) -> None:
        wait_until(lambda: any(progress.offset > SIZE / 2 for progress in receiver.progress))
        wait_until(lambda: self.proxy._stalled)
        self.proxy.cut()
        self.proxy.heal()

    def answer(self, given: ReceivedWork, value: bytes | None = None) -> None:
        attempt = given.assignment.attempt
        outputs = {} if value is None else {"out": f"{attempt.work_id}.out"}
        for name in outputs.values():
            self.session.folder.write(name, [value or b""])
        self.session.answer(given, pb.Result(attempt=attempt, outputs=outputs))


@pytest.fixture
def folder(tmp_path: Path) -> Iterator[SharedFolder]:
    folder = SharedFolder(tmp_path / "shared", create=True)
    folder.write("0.weights", [VALUE])
    yield folder
    folder.close()


@pytest.fixture
def events() -> Recorder:
    return Recorder()


@pytest.fixture
def server(folder: SharedFolder, events: Recorder) -> Iterator[SessionServer]:
    server = SessionServer("r-test", folder.path, events, heartbeat_s=4.0, host="127.0.0.1")
    yield server
    server.close()


@pytest.fixture
def dial(server: SessionServer, events: Recorder) -> Iterator[Callable[[str], Link]]:
    with ExitStack() as stack:

        def dial(worker: str) -> Link:
            proxy = Proxy(server.endpoint.address)
            stack.callback(proxy.close)
            session = stack.enter_context(
                WorkerSession(replace(server.endpoint, address=proxy.address), worker, share=False)
            )
            stack.callback(proxy.heal)
            return Link(session, events.next().peer, proxy)

        yield dial


@pytest.fixture
def link(dial: Callable[[str], Link]) -> Link:
    return dial("worker-0")


def test_an_interrupted_download_resumes(link: Link) -> None:
    link.proxy.stall_after(SIZE * 3 // 4)
    link.peer.assign([assignment(1, weights="0.weights")])
    link.break_halfway(link.session._downloads._assembler)
    link.take()
    assert link.session.folder.read("0.weights") == VALUE
    assert link.proxy.carried_bytes[DOWN] < 1.5 * SIZE  # from byte 0 it would be 1.75


def test_an_interrupted_upload_resumes(link: Link, events: Recorder, folder: SharedFolder) -> None:
    link.peer.assign([assignment(1)])
    link.proxy.stall_after(SIZE * 3 // 4)
    link.answer(link.take(), VALUE)
    link.break_halfway(link.peer._assembler)
    assert events.next().damage == ""
    assert folder.read("1.out") == VALUE
    assert link.proxy.carried_bytes[UP] < 1.5 * SIZE


@pytest.mark.soak
def test_a_slow_transfer_is_not_mistaken_for_a_dead_link(link: Link, events: Recorder) -> None:
    link.proxy.slow(0.07)  # the value takes more than two heartbeats each way, and a ping would wait behind it
    link.peer.assign([assignment(1, weights="0.weights")])
    link.answer(link.take(), VALUE)
    wait_until(lambda: link.proxy.carried_bytes[UP] > SIZE)
    assert events.next().damage == ""
    assert link.proxy.accepted == 1


def test_control_messages_are_not_blocked_by_a_download(link: Link, events: Recorder, folder: SharedFolder) -> None:
    folder.write("1.weights", [VALUE] * 4)  # more than sockets buffer
    link.proxy.slow(0.01)
    link.peer.assign([assignment(2, weights="1.weights")])
    link.session.on_control = link.answer
    control = assignment(3)
    control.control = True
    link.peer.assign([control])
    assert events.next().result.attempt.work_id == 3
    assert "1.weights" not in link.session.folder
    link.proxy.heal()
    link.take()
    assert link.session.folder.size_bytes("1.weights") == 4 * SIZE


def test_small_results_overtake_an_upload_and_survive_a_broken_stream(link: Link, events: Recorder) -> None:
    link.peer.assign([assignment(number) for number in (1, 2, 3)])
    large, small, bare = link.take(), link.take(), link.take()
    link.proxy.slow(0.01)
    link.answer(large, VALUE * 4)
    link.answer(small, b"a mark")
    link.answer(bare)
    assert [events.next().result.attempt.work_id for _ in range(2)] == [2, 3]
    link.peer.assign([assignment(4)])  # acknowledges those two
    link.take()
    link.proxy.cut()
    link.proxy.heal()
    answered = events.next()
    assert (answered.result.attempt.work_id, answered.damage) == (1, "")


def test_workers_of_one_host_share_one_copy(dial: Callable[[str], Link]) -> None:
    links = [dial(f"worker-{number}") for number in range(3)]
    for number, link in enumerate(links, start=1):
        link.peer.assign([assignment(number, weights="0.weights")])
    for link in links:
        link.take()
        assert link.session.folder.read("0.weights") == VALUE
    assert len({(link.session.folder.path / "0.weights").stat().st_ino for link in links}) == 1
    assert sum(link.proxy.carried_bytes[DOWN] for link in links) < 1.1 * SIZE


def test_an_output_is_not_sent_back_to_the_host_that_computed_it(dial: Callable[[str], Link], events: Recorder) -> None:
    maker, reader = dial("worker-0"), dial("aggregator-0")
    maker.peer.assign([assignment(1)])
    maker.answer(maker.take(), VALUE)
    events.next()
    reader.peer.assign([assignment(2, gradient="1.out")])
    reader.take()
    assert reader.session.folder.read("1.out") == VALUE
    assert reader.proxy.carried_bytes[DOWN] < 0.1 * SIZE


def test_a_value_is_fetched_from_the_engine_if_the_peer_is_stuck(
    dial: Callable[[str], Link], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("ripieno.cluster.worker_connections.tensor_downloads.STALLED_S", 0.1)
    stuck, other = dial("worker-0"), dial("worker-1")
    stuck.proxy.stall()
    stuck.peer.assign([assignment(1, weights="0.weights")])
    other.peer.assign([assignment(2, weights="0.weights")])
    other.take()
    assert other.session.folder.read("0.weights") == VALUE


def test_only_inputs_of_a_workers_own_work_can_be_fetched(server: SessionServer) -> None:
    with raw_worker(server.endpoint, interleaves=True) as worker:
        worker.welcome()
        worker.send(fetch=pb.Fetch(name="0.weights"))
        reply = worker.receive()
        assert reply is not None
        assert reply.release.names == ["0.weights"]


def test_a_worker_of_an_earlier_release_gets_its_inputs_before_its_work(
    server: SessionServer, events: Recorder
) -> None:
    with raw_worker(server.endpoint) as worker:
        assert not worker.welcome().interleaves
        events.next().peer.assign([assignment(1, weights="0.weights")])
        data = b""
        while (message := worker.receive()) is not None and message.HasField("chunk"):
            data += message.chunk.data
        assert data == VALUE
        assert message is not None
        assert len(message.assignments.items) == 1


def test_frozen_parameters_cross_a_link_once(link: Link, events: Recorder, folder: SharedFolder) -> None:
    def make_weights(version: int) -> bytes:
        return b"".join(encode({"parameters": torch.full((9,), float(version)), "frozen.base": base}))

    base = torch.arange(SIZE / 4)
    for version in (1, 3, 5):
        folder.write(f"{version}.weights", [make_weights(version)])
        link.peer.assign([assignment(version + 1, weights=f"{version}.weights")])
        given = link.take()
        assert link.session.folder.read(f"{version}.weights") == make_weights(version)
        link.answer(given, make_weights(version + 1))
        assert events.next().damage == ""
        assert folder.read(f"{version + 1}.out") == make_weights(version + 1)
        folder.remove([f"{version}.weights", f"{version + 1}.out"])
    assert sum(link.proxy.carried_bytes.values()) < 1.1 * SIZE


def test_a_late_gradient_is_reported_but_not_uploaded(link: Link, events: Recorder, folder: SharedFolder) -> None:
    link.peer.assign([assignment(1), assignment(2)])
    link.answer(link.take(), VALUE)  # the first upload shows how long one takes
    events.next()
    late = link.take()
    link.peer.discard([(2, 1)])
    link.peer.assign([assignment(3)])
    link.take()  # the worker has now received it
    link.answer(late, VALUE)
    answered = events.next()
    assert (answered.result.attempt.work_id, answered.damage, answered.result.unsent_bytes) == (2, "", SIZE)
    assert not answered.result.outputs
    assert not answered.result.HasField("failure")
    wait_until(lambda: "2.out" not in link.session.folder)
    assert "2.out" not in folder
    assert link.proxy.carried_bytes[UP] < 1.1 * SIZE


def defer(link: Link, events: Recorder) -> None:
    link.peer.assign([assignment(1)])
    given = link.take()
    link.session.folder.write("1.inner", [VALUE])
    result = pb.Result(attempt=given.assignment.attempt, outputs={"inner": "1.inner"}, deferred=["1.inner"])
    link.session.answer(given, result, {"1.inner": b"a mark"})
    assert events.next().damage == ""


def test_a_deferred_output_is_uploaded_once_on_collect(
    link: Link, events: Recorder, server: SessionServer, folder: SharedFolder
) -> None:
    defer(link, events)
    assert bytes(folder.read("1.inner")) == b"a mark"
    link.proxy.cut()
    link.proxy.heal()
    for _ in range(2):
        server.collect({"0.weights", "1.inner"})
        assert folder.read("1.inner") == VALUE
    assert link.proxy.carried_bytes[UP] < 1.1 * SIZE


def test_collect_keeps_the_placeholder_if_the_worker_is_lost(
    link: Link, events: Recorder, server: SessionServer, folder: SharedFolder, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("ripieno.cluster.worker_connections.grpc_server.GRACE_S", 0.3)
    defer(link, events)
    link.proxy.cut()
    server.collect({"1.inner"})
    assert bytes(folder.read("1.inner")) == b"a mark"

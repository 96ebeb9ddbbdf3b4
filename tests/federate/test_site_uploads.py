"""Limits on the uploads and messages of an admitted site."""

from __future__ import annotations

from pathlib import Path
from typing import Any
from zlib import crc32

import pytest

from ripieno.cluster.shared_memory import SharedFolder
from ripieno.cluster.worker_connections.connected_worker_state import MAX_UNEXPECTED
from ripieno.cluster.worker_connections.grpc_server import SessionServer
from ripieno.cluster.worker_connections.quotas_and_rate_limits import MIN_QUOTA_BYTES
from ripieno.protos import ripieno_pb2 as pb
from tests.support.sessions import RawWorker, Recorder, assignment, raw_worker
from tests.support.site_server import NO_CREDENTIALS, SITE, certificates, events, folder, north, rejections, server
from tests.support.sites import open_channel

pytestmark = pytest.mark.integration


__all__ = ["certificates", "events", "folder", "north", "rejections", "server"]  # fixtures


def chunk(name: str, data: bytes = b"value", **changed: Any) -> pb.Chunk:
    return pb.Chunk(
        **{"name": name, "offset": 0, "size_bytes": len(data), "data": data, "crc32": crc32(data), **changed}
    )


def answer(number: int, **outputs: str) -> pb.Result:
    return pb.Result(attempt=pb.Attempt(work_id=number, attempt=1), outputs=outputs)


@pytest.mark.parametrize(
    "name",
    [
        "8.out",
        "0.weights",
        "given.start",
        "7",
        "7.",
        ".7.out",
        "7./etc/passwd",
        "../7.out",
        "7.\0",
        "07.out",
        "9" * 9999,
    ],
)
def test_a_site_writes_outputs_of_its_own_work_only(
    north: RawWorker, events: Recorder, folder: SharedFolder, name: str
) -> None:
    folder.write("0.weights", [b"weights"])
    events.next().peer.assign([assignment(7)])
    north.send(chunk=chunk(name))
    north.send(result=answer(7, out=name))
    damage = events.next().damage
    assert "not an output" in damage or "before uploading" in damage
    assert folder.names() == ["0.weights"]
    assert bytes(folder.read("0.weights")) == b"weights"


def test_an_accepted_output_cannot_be_overwritten(north: RawWorker, events: Recorder, folder: SharedFolder) -> None:
    events.next().peer.assign([assignment(7), assignment(8)])
    north.send(chunk=chunk("7.out", b"first"))
    north.send(result=answer(7, out="7.out"))
    assert events.next().damage == ""
    north.send(chunk=chunk("7.out", b"later"))
    north.send(result=answer(7, out="7.out"))
    north.send(result=answer(8))
    assert events.next().result.attempt.work_id == 8
    assert bytes(folder.read("7.out")) == b"first"


def test_uploads_that_a_result_does_not_name_are_freed(
    north: RawWorker, events: Recorder, folder: SharedFolder
) -> None:
    events.next().peer.assign([assignment(7), assignment(8)])
    for name in ("7.out", "7.more", "8.out"):
        north.send(chunk=chunk(name))
    north.send(result=answer(7, out="7.out"))
    failed = pb.Result(attempt=pb.Attempt(work_id=8, attempt=1), outputs={"out": "8.out"}, failure=pb.Failure())
    north.send(result=failed)
    assert [events.next().damage for _ in range(2)] == ["", ""]
    assert folder.names() == ["7.out"]


def test_a_site_cannot_fill_the_memory(north: RawWorker, events: Recorder, folder: SharedFolder) -> None:
    events.next().peer.assign([assignment(7), assignment(8)])
    north.send(chunk=chunk("7.out", size_bytes=MIN_QUOTA_BYTES + 1))
    north.send(result=answer(7, out="7.out"))
    assert "17 MB" in events.next().damage
    for number in range(100):
        north.send(chunk=chunk(f"8.{number}"))
    north.send(result=answer(8, out="8.99"))
    assert "64 outputs" in events.next().damage
    assert folder.names() == []


def test_a_message_that_is_too_large_ends_its_stream_and_nothing_else(
    north: RawWorker, server: SessionServer, events: Recorder, certificates: Path
) -> None:
    events.next()
    with raw_worker(
        NO_CREDENTIALS,
        open_channel(server.sites_at, certificates, certificates / "site-south"),
        **{**SITE, "worker": "south"},
    ) as south:
        south.welcome()
        peer = events.next().peer
        north.send(chunk=chunk("7.out", bytes(5 << 20)))
        assert north.receive() is None
        peer.assign([assignment(1)])
        south.receive()
        south.send(result=answer(1))
        assert events.next().result.attempt.work_id == 1


def test_a_result_that_is_too_large_counts_as_damaged(north: RawWorker, events: Recorder) -> None:
    events.next().peer.assign([assignment(7)])
    result = answer(7)
    result.failure.traceback = "x" * 300_000
    north.send(result=result)
    assert "262,144" in events.next().damage


def test_unexpected_messages_are_ignored_up_to_a_limit(
    north: RawWorker, server: SessionServer, events: Recorder
) -> None:
    events.next().peer.assign([assignment(7)])
    invalid: list[dict[str, Any]] = [
        {"hello": pb.Hello(worker="south")},
        {},
        {"result": answer(99)},
        {"chunk": chunk("99.out")},
        {"epoch": 12345, "result": answer(7)},
    ]
    for message in invalid:
        north.send(**message)
    north.send(result=answer(7))
    assert events.next().result == answer(7)
    assert server.foreign == 1
    for _ in range(MAX_UNEXPECTED):
        north.send(result=answer(99))
    assert north.receive() is not None  # the first assignment
    assert north.receive() is None


def test_a_site_gets_no_shared_memory_even_with_the_host_token(
    server: SessionServer, events: Recorder, folder: SharedFolder, certificates: Path
) -> None:
    token = (folder.path / ".host-token").read_bytes()
    channel = open_channel(server.sites_at, certificates, certificates / "site-north")
    with raw_worker(NO_CREDENTIALS, channel, **SITE, host_token=token) as worker:
        worker.welcome()
        assert not events.next().peer.shares

"""Both ends of a session in one process, with a scripted worker."""

from __future__ import annotations

import secrets
from collections.abc import Iterator
from contextlib import contextmanager
from queue import Empty, SimpleQueue
from threading import Thread
from typing import Any, NamedTuple, TypeAlias

import grpc

from ripieno.cluster.worker_connections import Peer, SessionCredentials
from ripieno.cluster.worker_connections.grpc_settings import PROTOCOL
from ripieno.protos import ripieno_pb2 as pb
from ripieno.protos.ripieno_pb2_grpc import SessionsStub

PATIENCE_S = 20.0
LOCAL_POOL = ("grpc.use_local_subchannel_pool", 1)


class PeerJoined(NamedTuple):
    peer: Peer


class PeerAnswered(NamedTuple):
    peer: Peer
    result: pb.Result
    damage: str


class PeerLeft(NamedTuple):
    peer: Peer
    reason: str


SessionEvent: TypeAlias = PeerJoined | PeerAnswered | PeerLeft


class Recorder:
    """A session listener that queues the server's events."""

    def __init__(self) -> None:
        self._queue: SimpleQueue[SessionEvent] = SimpleQueue()

    def joined(self, peer: Peer) -> None:
        self._queue.put(PeerJoined(peer))

    def answered(self, peer: Peer, result: pb.Result, damage: str) -> None:
        self._queue.put(PeerAnswered(peer, result, damage))

    def left(self, peer: Peer, reason: str) -> None:
        self._queue.put(PeerLeft(peer, reason))

    def next(self) -> Any:
        return self._queue.get(timeout=PATIENCE_S)

    def is_empty(self) -> bool:
        """Return whether no event is queued."""
        return self._queue.empty()


class RawWorker:
    """A scripted worker on one stream. `receive` returns None once the stream has ended, and sets `error` if it failed.

    It connects through `channel` if given, and otherwise through the endpoint's Unix socket.
    """

    def __init__(self, endpoint: SessionCredentials, channel: grpc.Channel | None = None, **hello: Any) -> None:
        given = {"protocol": PROTOCOL, "run": endpoint.run, "secret": endpoint.secret, "slots": 1, "role": "worker"}
        process = secrets.token_bytes(8)
        self.hello = pb.Hello(**{**given, "worker": "raw-0", "process": process, **hello})
        self.epoch = 0
        self.error: grpc.RpcError | None = None
        self._out: SimpleQueue[pb.FromWorker | None] = SimpleQueue()
        self._received: SimpleQueue[pb.ToWorker | None] = SimpleQueue()
        self._channel = channel or grpc.insecure_channel(f"unix:{endpoint.socket}", [LOCAL_POOL])
        self._out.put(pb.FromWorker(hello=self.hello))
        self._call = SessionsStub(self._channel).Session(iter(self._out.get, None))
        Thread(target=self._listen, daemon=True).start()

    def welcome(self) -> pb.Welcome:
        message = self.receive()
        assert message is not None, self.error
        self.epoch = message.epoch
        return message.welcome

    def send(self, epoch: int | None = None, **body: Any) -> None:
        self._out.put(pb.FromWorker(epoch=self.epoch if epoch is None else epoch, **body))

    def receive(self) -> pb.ToWorker | None:
        try:
            return self._received.get(timeout=PATIENCE_S)
        except Empty:
            raise AssertionError("the engine said nothing") from None

    def close(self) -> None:
        self._out.put(None)
        self._call.cancel()
        self._channel.close()

    def _listen(self) -> None:
        try:
            for message in self._call:
                self._received.put(message)
        except grpc.RpcError as error:
            self.error = error
        self._received.put(None)


@contextmanager
def raw_worker(endpoint: SessionCredentials, channel: grpc.Channel | None = None, **hello: Any) -> Iterator[RawWorker]:
    worker = RawWorker(endpoint, channel, **hello)
    try:
        yield worker
    finally:
        worker.close()


def assignment(number: int, attempt: int = 1, **inputs: str) -> pb.Assignment:
    return pb.Assignment(
        attempt=pb.Attempt(work_id=number, attempt=attempt),
        kind="noop",
        inputs=[pb.Input(input=name, value=value) for name, value in inputs.items()],
        params=b"\x80",  # {} as MessagePack
    )

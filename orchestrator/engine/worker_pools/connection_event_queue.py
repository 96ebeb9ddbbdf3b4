"""The queue through which the session server's thread notifies the engine's thread."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from queue import Empty, SimpleQueue
from typing import NamedTuple, TypeAlias

from ripieno.cluster.worker_connections import Peer
from ripieno.orchestrator.engine.core.messages import Cause, Failure, Result
from ripieno.orchestrator.engine.worker_pools.protobuf_conversion import result_from_proto
from ripieno.protos import ripieno_pb2 as pb


class PeerJoined(NamedTuple):
    peer: Peer


class PeerLeft(NamedTuple):
    peer: Peer
    reason: str


class PeerResult(NamedTuple):
    peer: Peer
    result: Result
    persisted: bool = False
    deferred: Sequence[str] = ()


class ProbeEnded:
    """Notifications that waited for a probe can be handled now."""


PeerNotification: TypeAlias = PeerJoined | PeerLeft | PeerResult | ProbeEnded | None
"""None means an interrupt."""


class PeerNotifications:
    """The listener of a `SessionServer`. `now_s` is the pool's clock.

    Attributes:
        put: Queues a notification. It may be called from any thread, and from a signal handler.
    """

    def __init__(self, now_s: Callable[[], float]) -> None:
        self._now_s = now_s
        self._queue: SimpleQueue[PeerNotification] = SimpleQueue()
        self.put = self._queue.put

    def joined(self, peer: Peer) -> None:
        self.put(PeerJoined(peer))

    def answered(self, peer: Peer, result: pb.Result, damage: str) -> None:
        record = result_from_proto(result, peer.worker, self._now_s())
        if damage:
            record = record._replace(outputs={}, metrics={}, failure=Failure(Cause.BAD_REPLY, damage))
        self.put(PeerResult(peer, record, deferred=() if peer.shares or peer.site else tuple(result.deferred)))

    def left(self, peer: Peer, reason: str) -> None:
        self.put(PeerLeft(peer, reason))

    def drain(self, until_s: float | None) -> list[PeerNotification]:
        """Return all queued notifications, waiting for one until this time. Call it from one thread."""
        try:
            notifications = [self._queue.get(timeout=None if until_s is None else max(0.0, until_s - self._now_s()))]
        except Empty:
            return []
        while not self._queue.empty():
            notifications.append(self._queue.get_nowait())
        return notifications

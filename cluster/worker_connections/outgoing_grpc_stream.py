"""A worker's outgoing gRPC stream: control messages first, values in the gaps."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Iterator
from threading import Condition

from ripieno.protos import ripieno_pb2 as pb


class Uplink:
    """The request iterator of one stream. Any thread may put; gRPC's thread iterates."""

    def __init__(self) -> None:
        self._changed = Condition()
        self._control: deque[pb.FromWorker] = deque()
        self._bulk: deque[Iterator[pb.FromWorker]] = deque()
        self._closed = False

    def put(self, messages: Iterable[pb.FromWorker] | None) -> None:
        """Queue messages ahead of all unsent bulk data. None ends the stream once everything is sent."""
        pending = list(messages or ())
        with self._changed:
            self._control.extend(pending)
            self._closed = self._closed or messages is None
            self._changed.notify()

    def put_bulk(self, messages: Iterable[pb.FromWorker]) -> None:
        """Queue messages after all earlier bulk data. Each is generated only when the stream can take it."""
        with self._changed:
            self._bulk.append(iter(messages))
            self._changed.notify()

    def __iter__(self) -> Iterator[pb.FromWorker]:
        while True:
            with self._changed:
                self._changed.wait_for(lambda: self._control or self._bulk or self._closed)
                message = self._control.popleft() if self._control else None
                if message is None and not self._bulk:
                    return
            if message is None:
                message = next(self._bulk[0], None)
            if message is None:
                self._bulk.popleft()
            else:
                yield message

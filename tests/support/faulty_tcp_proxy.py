"""A TCP proxy that can be cut, stalled, slowed and healed, to simulate network faults."""

from __future__ import annotations

import socket
import struct
from collections.abc import Callable
from contextlib import suppress
from math import inf
from threading import Condition, Lock, Thread

RESET = struct.pack("ii", 1, 0)  # SO_LINGER: on, 0 s
REPLY_BYTES = 400
"""Data from a worker that is longer than this contains a result; heartbeats are shorter."""

FAILURE = b"HTTP/1.1 500 Internal Server Error\r\nContent-Length: 0\r\nConnection: close\r\n\r\n"


class Proxy:
    """Listens on 127.0.0.1 and forwards every connection to `target`.

    `target` is host:port, or a function that returns it for each connection. `accepted` counts connections.
    `carried_bytes` counts bytes to the target (True) and from it (False).
    """

    def __init__(self, target: str | Callable[[], str]) -> None:
        self._target = target if callable(target) else lambda: target
        self._lock = Lock()
        self._pairs: list[tuple[socket.socket, socket.socket]] = []
        self._cut = self._failing = False
        self._flow = Condition()  # guards the three fields below
        self._stalled = False
        self._delay_s = 0.0
        self._break_next: bool | None = None  # whether the next reply is delivered before the connection breaks
        self.accepted = 0
        self.carried_bytes = {True: 0, False: 0}
        self._limit_bytes = inf
        self._listener = socket.create_server(("127.0.0.1", 0))
        self.address = f"127.0.0.1:{self._listener.getsockname()[1]}"
        Thread(target=self._accept, daemon=True).start()

    def cut(self) -> None:
        """Reset all connections, including new ones, until `heal`."""
        with self._lock:
            self._cut = True
        self._reset_all()

    def fail(self) -> None:
        """Answer every HTTP request with status 500 until `heal`."""
        with self._lock:
            self._failing = True
        self._reset_all()

    def stall(self) -> None:
        """Silently hold back all data until `heal`."""
        with self._flow:
            self._stalled = True

    def slow(self, delay_s: float) -> None:
        """Delay every piece of data until `heal`."""
        with self._flow:
            self._delay_s = delay_s

    def break_reply(self, delivered: bool) -> None:
        """Reset the connection during the next reply or, if `delivered`, before its acknowledgment."""
        with self._flow:
            self._break_next = delivered

    def stall_after(self, size_bytes: int) -> None:
        """Stall once this many bytes have been forwarded in one direction."""
        self._limit_bytes = size_bytes

    def heal(self) -> None:
        with self._lock:
            self._cut = self._failing = False
        with self._flow:
            self._stalled, self._delay_s, self._limit_bytes = False, 0.0, inf
            self._flow.notify_all()

    def close(self) -> None:
        self.heal()
        self.cut()
        self._listener.close()

    def _accept(self) -> None:
        with suppress(OSError):
            while True:
                client, _ = self._listener.accept()
                self.accepted += 1
                with self._lock:
                    if self._cut:
                        _reset(client)
                    elif self._failing:
                        Thread(target=_refuse, args=(client,), daemon=True).start()
                    else:
                        self._forward(client)

    def _forward(self, client: socket.socket) -> None:
        try:
            host, _, port = self._target().rpartition(":")
            server = socket.create_connection((host, int(port)))
        except OSError:
            _reset(client)
            return
        self._pairs.append((client, server))
        for one, other, to_target in ((client, server, True), (server, client, False)):
            Thread(target=self._pump, args=(one, other, to_target), daemon=True).start()

    def _pump(self, source: socket.socket, sink: socket.socket, to_target: bool) -> None:
        with suppress(OSError):
            while data := source.recv(1 << 16):
                with self._flow:
                    self._flow.wait_for(lambda: self._stalled, self._delay_s)
                    self._flow.wait_for(lambda: not self._stalled)
                    doomed = self._break_next if to_target and len(data) > REPLY_BYTES else None
                    if doomed is not None:
                        self._break_next = None  # break only one reply
                if doomed is not None:
                    sink.sendall(data if doomed else data[: len(data) // 2])
                    _reset(source)
                    break
                sink.sendall(data)
                self.carried_bytes[to_target] += len(data)
                if self.carried_bytes[to_target] > self._limit_bytes:
                    self._limit_bytes = inf
                    self.stall()
        with suppress(OSError):
            sink.shutdown(socket.SHUT_WR)

    def _reset_all(self) -> None:
        with self._lock:
            for pair in self._pairs:
                for end in pair:
                    _reset(end)
            self._pairs.clear()


def _refuse(client: socket.socket) -> None:
    with suppress(OSError), client:
        client.recv(1 << 16)
        client.sendall(FAILURE)


def _reset(end: socket.socket) -> None:
    with suppress(OSError):
        end.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, RESET)
        end.shutdown(socket.SHUT_RDWR)
        end.close()

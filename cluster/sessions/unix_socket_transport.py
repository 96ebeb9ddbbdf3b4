"""Length-prefixed messages over a Unix socket: the session transport within a host.

gRPC passes every message through three worker threads and two engine threads. Here the calling thread sends, and a
thread that waits for a message reads the socket itself.
"""

from __future__ import annotations

import asyncio
import os
import select
import socket
import struct
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import partial
from math import inf
from pathlib import Path
from threading import Lock
from typing import Any, NoReturn

import grpc
from google.protobuf.message import DecodeError

from ripieno.cluster.sessions.grpc_settings import MESSAGE_BYTES
from ripieno.cluster.sessions.server_loop import ServerLoop
from ripieno.protos import ripieno_pb2 as pb

_LENGTH = struct.Struct("<I")
_CREDENTIALS = struct.Struct("3i")  # pid, uid, gid
_READ_BYTES = 1 << 16
_RECEIVE_TIMEOUT = struct.pack("ll", 0, 200_000)  # a timeval: 0.2 s


class StreamRejected(Exception):
    """A stream was rejected before its Welcome. The worker has been sent the reason."""


class ServerFrames(asyncio.Protocol):
    """The server's end of one stream, with the subset of a gRPC context that it needs. Runs on the server's loop.

    Args:
        loop: The server's loop.
        on_connect: Called once the stream is connected.

    Attributes:
        pid: The peer's process id, or 0 if it is in another PID namespace.
    """

    def __init__(self, loop: ServerLoop, on_connect: Callable[[ServerFrames], None]) -> None:
        self._loop, self._on_connect, self.pid = loop, on_connect, 0
        self._data = bytearray()  # an incomplete message
        self._first: asyncio.Queue[Any] = asyncio.Queue()  # messages received before `each`
        self._handler: Callable[[pb.FromWorker], bool] = self._keep
        self._ended = asyncio.Event()
        self._writable = asyncio.Event()
        self._writable.set()

    def connection_made(self, transport: Any) -> None:
        self._transport = transport
        connection = transport.get_extra_info("socket")
        credentials = connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _CREDENTIALS.size)
        self.pid = _CREDENTIALS.unpack(credentials)[0]
        self._descriptor = connection.fileno()
        transport.pause_reading()
        self._loop.add_shared_reader(self._descriptor, self._read_socket)
        self._on_connect(self)

    def data_received(self, data: bytes) -> None:
        self._data += data
        try:
            while not self._ended.is_set() and (text := _pop_frame(self._data, MESSAGE_BYTES)) is not None:
                if not self._handler(pb.FromWorker.FromString(text)):
                    self._end()
        except DecodeError:
            self._end()

    def eof_received(self) -> bool:
        self._end()
        return True  # keep the socket open for pending writes

    def connection_lost(self, error: Exception | None) -> None:
        self._end()
        self._writable.set()

    def pause_writing(self) -> None:
        self._writable.clear()

    def resume_writing(self) -> None:
        self._writable.set()

    def peer(self) -> str:
        return f"unix:process {self.pid}"

    async def read(self) -> Any:
        """Return the next message, or grpc.aio.EOF after the end or a malformed message. Use before `each`."""
        return await self._first.get()

    async def each(self, handler: Callable[[pb.FromWorker], bool]) -> None:
        """Call `handler` directly for every further message, until the stream ends or `handler` returns False."""
        while not self._first.empty():
            if (message := self._first.get_nowait()) is grpc.aio.EOF or not handler(message):
                return
        self._handler = handler
        await self._ended.wait()

    def write_now(self, message: pb.ToWorker) -> bool:
        """Send a message if the write buffer is empty, and return whether it was sent."""
        idle = not self._transport.get_write_buffer_size()
        if idle:
            self._transport.write(_encode_frame(message))
        return idle

    async def write(self, message: pb.ToWorker) -> None:
        self._transport.write(_encode_frame(message))
        await self._writable.wait()

    async def abort(self, code: grpc.StatusCode, reason: str) -> NoReturn:
        """Reject the stream by sending Goodbye instead of Welcome."""
        await self.write(pb.ToWorker(goodbye=pb.Goodbye(reason=reason)))
        raise StreamRejected

    def close(self) -> None:
        """Close the stream after flushing it."""
        self._end()
        self._transport.close()

    def stopped(self) -> bool:
        """Return whether the peer process is suspended, as by SIGSTOP."""
        try:
            stat = Path(f"/proc/{self.pid}/stat").read_text()
        except OSError:
            return False
        return stat.rpartition(") ")[2][:1] in ("T", "t")

    def _read_socket(self) -> None:
        data = _read_available(partial(os.read, self._descriptor, _READ_BYTES))
        if data:
            self.data_received(data)
        elif data is not None:
            self._end()

    def _keep(self, message: pb.FromWorker) -> bool:
        self._first.put_nowait(message)
        return True

    def _end(self) -> None:
        if not self._ended.is_set():
            self._ended.set()
            self._loop.remove_shared_reader(self._descriptor)
            self._first.put_nowait(grpc.aio.EOF)


class ClientFrames:
    """A worker's end of one stream. One thread calls `listen` and then `close`; any may call the other methods.

    Args:
        receive: Called with each message, in order and by one thread at a time.

    Raises:
        OSError: Nothing listens at `path`.
    """

    def __init__(self, path: str, receive: Callable[[pb.ToWorker], None]) -> None:
        self._socket = socket.socket(socket.AF_UNIX)
        self._socket.settimeout(None)  # the task may have called `socket.setdefaulttimeout`
        try:
            self._socket.connect(path)
            self._poll = select.epoll()
        except OSError:
            self._socket.close()
            raise
        self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVTIMEO, _RECEIVE_TIMEOUT)
        self._poll.register(self._socket, select.EPOLLIN)
        self._receive = receive
        self._reading = Lock()  # guards all below
        self._data = bytearray()  # an incomplete message
        self._is_open = True

    def put(self, messages: Iterable[pb.FromWorker] | None) -> None:
        """Send messages, or end the stream if None. Messages are dropped if the engine has disconnected."""
        with suppress(OSError):
            if messages is None:
                self._socket.shutdown(socket.SHUT_WR)
            else:
                self._socket.sendall(b"".join(map(_encode_frame, messages)))

    def listen(self) -> None:
        """Receive messages until the stream ends or breaks."""
        while self._is_open:
            self._poll.poll(maxevents=1)
            with self._reading:
                self._read(socket.MSG_DONTWAIT)

    def receive_until(self, is_done: Callable[[], object]) -> None:
        """Receive messages on this thread until `is_done`, the stream's end or 0.2 s of silence.

        Meanwhile `listen` sleeps, so a thread that waits for a message need not be woken by another thread.
        """
        with self._reading:
            if not self._is_open:
                return
            self._poll.modify(self._socket, 0)
            try:
                while not is_done() and self._read(0):
                    pass
            finally:
                self._poll.modify(self._socket, select.EPOLLIN)

    def close(self) -> None:
        with self._reading:
            self._is_open = False
            self._poll.close()
            self._socket.close()

    def _read(self, flags: int) -> bool:
        """Receive the available messages. Return False if no bytes came."""
        data = _read_available(partial(self._socket.recv, _READ_BYTES, flags))
        if data is None:
            return False
        self._data += data
        while (text := _pop_frame(self._data)) is not None:
            self._receive(pb.ToWorker.FromString(text))
        self._is_open = bool(data)
        return self._is_open


def _read_available(read: Callable[[], bytes]) -> bytes | None:
    """Return what `read` gives: None if nothing has come yet, and b"" if the stream has ended or broken."""
    try:
        return read()
    except BlockingIOError:
        return None
    except OSError:
        return b""


def _pop_frame(data: bytearray, max_bytes: float = inf) -> bytes | None:
    """Remove and return the first message if it is complete. Raises DecodeError if it is too long."""
    if len(data) < _LENGTH.size:
        return None
    (size,) = _LENGTH.unpack_from(data)
    if size > max_bytes:
        raise DecodeError(f"a message of {size} bytes is too long")
    if len(data) < (end := _LENGTH.size + size):
        return None
    text = bytes(data[_LENGTH.size : end])
    del data[:end]
    return text


def _encode_frame(message: Any) -> bytes:
    data: bytes = message.SerializeToString()
    return _LENGTH.pack(len(data)) + data

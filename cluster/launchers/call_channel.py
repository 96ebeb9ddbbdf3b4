"""Function calls in both directions over a Unix socket. Arguments are msgpack, checked against type annotations."""

from __future__ import annotations

import socket
from collections.abc import Callable, Mapping
from concurrent.futures import Future
from contextlib import suppress
from functools import cache
from itertools import count
from multiprocessing.connection import Connection
from threading import Lock, Thread
from typing import Any, TypeVar, get_type_hints, overload

import msgspec

from ripieno.cluster.launchers.errors import ClusterError

T = TypeVar("T")


class _Call(msgspec.Struct, tag=True):
    id: int
    name: str
    arguments: Mapping[str, msgspec.Raw]


class _Reply(msgspec.Struct, tag=True):
    """A result, or the class name and the arguments of an error."""

    id: int
    value: msgspec.Raw
    error: str = ""


class ChannelClosed(ClusterError):
    """The process at the other end has ended."""

    def __str__(self) -> str:
        return "the process that makes this run's calls to Ray has ended. Resume the run."


class CallChannel:
    """One end of a connection. Thread-safe. Each incoming call has a thread of its own, so it may block.

    Attributes:
        handlers: The functions that the other end may call, by name.
    """

    def __init__(self, connection: socket.socket) -> None:
        self.handlers: dict[str, Callable[..., object]] = {}
        self._connection = Connection(connection.detach())
        self._lock = Lock()
        self._ids = count()
        self._replies: dict[int, Future[_Reply]] = {}
        self.is_closed = False

    def fileno(self) -> int:
        return self._connection.fileno()

    @overload
    def call(self, name: str, result: type[T], /, **arguments: object) -> T: ...
    @overload
    def call(self, name: str, result: None, /, **arguments: object) -> None: ...
    def call(self, name: str, result: Any, /, **arguments: object) -> Any:
        """Call a handler of the other end, and return its result as this type. Raises ClusterError or RuntimeError."""
        id_, reply = next(self._ids), Future[_Reply]()
        self._replies[id_] = reply
        self._send(_Call(id_, name, {key: _encode(value) for key, value in arguments.items()}))
        _, value, error = msgspec.structs.astuple(reply.result())
        if not error:
            return msgspec.msgpack.decode(value, type=result)
        known = {kind.__name__: kind for kind in ClusterError.__subclasses__()}
        raise known.get(error, RuntimeError)(*msgspec.msgpack.decode(value))

    def serve(self) -> None:
        """Take messages until the other end has closed."""
        try:
            while True:
                message = msgspec.msgpack.decode(self._connection.recv_bytes(), type=_Call | _Reply)
                if isinstance(message, _Reply):
                    self._replies.pop(message.id).set_result(message)
                else:
                    Thread(target=self._answer, args=(message,), name=message.name, daemon=True).start()
        except EOFError, OSError:
            pass
        finally:
            with self._lock:
                self.is_closed = True
            for reply in [*self._replies.values()]:
                reply.set_exception(ChannelClosed())

    def _answer(self, call: _Call) -> None:
        try:
            handler = self.handlers[call.name]
            types = _get_types(getattr(handler, "__func__", handler))
            arguments = {key: msgspec.msgpack.decode(raw, type=types[key]) for key, raw in call.arguments.items()}
            reply = _Reply(call.id, _encode(handler(**arguments)))
        except ClusterError as error:
            reply = _Reply(call.id, _encode(error.args), type(error).__name__)
        except Exception as error:
            reply = _Reply(call.id, _encode([f"{call.name} failed with {error!r}"]), type(error).__name__)
        with suppress(ChannelClosed):
            self._send(reply)

    def _send(self, message: _Call | _Reply) -> None:
        data = msgspec.msgpack.encode(message)
        with self._lock:
            with suppress(OSError):
                if not self.is_closed:
                    return self._connection.send_bytes(data)
            raise ChannelClosed


def _encode(value: object) -> msgspec.Raw:
    return msgspec.Raw(msgspec.msgpack.encode(value, enc_hook=str))


@cache
def _get_types(function: Callable[..., object]) -> Mapping[str, Any]:
    return get_type_hints(function)

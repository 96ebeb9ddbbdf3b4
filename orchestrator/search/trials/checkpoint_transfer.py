"""A worker's access to the run's checkpoints: directly if it shares their folder, and otherwise through the engine.

A transfer has its own connection to the engine's `OutputServer`, and so its own thread there. After the request, each
file is a FILE frame and its DATA frames. An END or ERROR frame completes the files, and also answers an upload.
"""

from __future__ import annotations

import errno
import json
import os
import secrets
import socket
import stat
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import cached_property, partial
from pathlib import Path
from typing import IO, Any

from ripieno.cluster.log_streaming.log_sender import (
    DATA,
    HEADER,
    MAX_FRAME_BYTES,
    TRANSFER,
    OutputAddress,
    connect_to_server,
    read_frames,
)
from ripieno.orchestrator.engine.storage.checkpoint_folders import (
    CheckpointFolders,
    copy_files,
    list_checkpoint_files,
    require_complete,
)

FILE, END, ERROR = b"F", b"E", b"X"
MAX_STORED = 2  # checkpoints of a trial, above which it waits for pending deletions before it writes another
SILENCE_S = 600.0  # the engine answers an upload only when its disk has all of it


class CheckpointClient:
    """Saves and loads the checkpoints of a worker's trials. Thread-safe. Any method may raise OSError.

    Args:
        address: The value of `OUTPUT_ENV`; "" in the engine's own process.
        share: False behaves as on a host without the engine's files.
    """

    def __init__(self, values: Path, address: str = "", *, share: bool = True) -> None:
        self._folders = CheckpointFolders(values)
        self._address = address
        self._share = share

    def save(self, source: Path, trial: int, work_id: int, *, link: bool = False, sync: bool = True) -> str:
        """Store a folder, and return its reference.

        Args:
            link: Its files will not be modified.
            sync: Wait for the disk. A transfer always does.
        """
        if self._is_shared:
            ref = self._folders.store(trial, work_id, partial(copy_files, source, link=link), sync=sync)
            if self._address and self._folders.count(trial) > MAX_STORED:
                with suppress(OSError), self._request("wait") as channel:
                    channel.receive_answer()
            return ref
        with self._request("save", trial, work_id) as channel:
            channel.send_files(source)
            return channel.receive_answer()

    def load(self, ref: str, target: Path) -> None:
        """Copy a checkpoint into an empty folder. Raises FileNotFoundError if the run lacks some of it."""
        if self._is_shared:
            copy_files(self._folders.locate(ref), target)
        else:
            with self._request("load", ref) as channel:
                channel.receive_files(target)
        require_complete(target, ref)

    @cached_property
    def _is_shared(self) -> bool:
        """Whether this user can write to the engine's folder. This host may have another folder of that name."""
        if not (self._address and self._share):
            return not self._address
        with self._request("mark") as channel:
            marker = self._folders.path / channel.receive_answer()
        return os.access(marker, os.W_OK) and marker.stat().st_uid == os.geteuid()

    @contextmanager
    def _request(self, *request: str | int) -> Iterator[_Channel]:
        address = OutputAddress(**json.loads(self._address))
        with connect_to_server(address, "checkpoints", SILENCE_S) as connection, connection.makefile("rb") as stream:
            channel = _Channel(connection, stream)
            channel.send(TRANSFER, json.dumps(request).encode())
            yield channel


class CheckpointServer:
    """The engine's side. Thread-safe. A transfer holds one frame in memory."""

    def __init__(self, values: Path, await_deletions: Callable[[], None] = lambda: None) -> None:
        self._await_deletions = await_deletions
        self._folders = CheckpointFolders(values)
        self._marker = self._folders.path / f".engine-{secrets.token_hex(8)}"

    def serve(self, request: bytes, connection: socket.socket, stream: IO[bytes]) -> None:
        """Answer one request of a `CheckpointClient`. Raises OSError if the connection breaks."""
        connection.settimeout(SILENCE_S)
        channel = _Channel(connection, stream)
        try:
            self._answer(json.loads(request), channel)
        except OSError as error:
            channel.send(ERROR, json.dumps([error.errno or errno.EIO, error.strerror or str(error)]).encode())
            while stream.read(MAX_FRAME_BYTES):  # the client reads the error after its upload
                pass

    def _answer(self, request: Any, channel: _Channel) -> None:
        match request:
            case ["mark"]:
                self._folders.path.mkdir(parents=True, exist_ok=True)
                self._marker.touch()
                channel.send(END, self._marker.name.encode())
            case ["wait"]:
                self._await_deletions()
                channel.send(END)
            case ["save", int(trial), int(work_id)]:
                self._await_deletions()
                channel.send(END, self._folders.store(trial, work_id, channel.receive_files).encode())
            case ["load", str(ref)]:
                channel.send_files(self._folders.locate(ref))


class _Channel:
    """Either end of a transfer's connection."""

    def __init__(self, connection: socket.socket, stream: IO[bytes]) -> None:
        self._connection = connection
        self._frames = read_frames(stream, MAX_FRAME_BYTES)

    def send(self, kind: bytes, body: bytes = b"") -> None:
        self._connection.sendall(HEADER.pack(kind, len(body)) + body)

    def send_files(self, folder: Path) -> None:
        for name in list_checkpoint_files(folder):
            with (folder / name).open("rb") as file:
                is_executable = bool(os.fstat(file.fileno()).st_mode & stat.S_IXUSR)
                self.send(FILE, json.dumps([name, is_executable]).encode())
                while piece := file.read(MAX_FRAME_BYTES):
                    self.send(DATA, piece)
        self.send(END)

    def receive_files(self, folder: Path) -> None:
        kind, body = self._receive()
        while kind == FILE:
            name, is_executable = json.loads(body)
            if Path(name).is_absolute() or ".." in Path(name).parts:
                raise OSError(errno.EINVAL, f"the file {name!r:.80} is outside its checkpoint")
            path = folder / name
            path.parent.mkdir(parents=True, exist_ok=True)
            path.touch(0o777 if is_executable else 0o666)
            with path.open("ab") as file:
                kind, body = self._receive()
                while kind == DATA:
                    file.write(body)
                    kind, body = self._receive()

    def receive_answer(self) -> str:
        return self._receive()[1].decode()

    def _receive(self) -> tuple[bytes, bytes]:
        if (frame := next(self._frames, None)) is None:
            raise ConnectionResetError("the connection between the worker and the engine was closed")
        if frame[0] == ERROR:
            raise OSError(*json.loads(frame[1]))
        return frame

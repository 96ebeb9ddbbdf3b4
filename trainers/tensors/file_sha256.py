"""Incremental SHA-256 of files, which can run in the background while torch is being imported.

This module must not import torch.
"""

from __future__ import annotations

import hashlib
import os
from collections.abc import Iterable
from contextlib import suppress
from mmap import ACCESS_READ, mmap
from pathlib import Path
from threading import Event, Thread
from typing import IO, NamedTuple

PART_BYTES = 1 << 22
"""Bytes mapped at a time; a multiple of every page size."""

BACKGROUND_BYTES = 16 * PART_BYTES
"""Bytes mapped at a time during an import, which releases the GIL only every 5 ms."""


class FileIdentity(NamedTuple):
    """File metadata that changes when the contents do."""

    device: int
    inode: int
    size: int
    changed_ns: int


def read_file_identity(stream: IO[bytes]) -> FileIdentity:
    stat = os.fstat(stream.fileno())
    return FileIdentity(stat.st_dev, stat.st_ino, stat.st_size, stat.st_mtime_ns)


class FileDigest:
    """A partially computed digest of one file. `identity` is the file's identity at the start."""

    def __init__(self, file: Path) -> None:
        self._file, self._digest, self._read = file, hashlib.sha256(), 0
        with file.open("rb") as stream:
            self.identity = read_file_identity(stream)

    def hash_more(self, size_bytes: int = PART_BYTES) -> int:
        """Hash up to `size_bytes` more, a multiple of PART_BYTES. Return the bytes hashed, 0 at the end."""
        size = min(size_bytes, self.identity.size - self._read)
        if size:
            with (
                self._file.open("rb") as stream,
                mmap(stream.fileno(), size, access=ACCESS_READ, offset=self._read) as part,
            ):
                self._digest.update(part)
            self._read += size
        return size

    def finish(self) -> str | None:
        """Return the hex digest; None if the file has changed since the start."""
        with self._file.open("rb") as stream:
            return self._digest.hexdigest() if read_file_identity(stream) == self.identity else None


_started: dict[Path, FileDigest] = {}
_stopped = Event()
_thread: Thread | None = None


def start_background_digest(named: Iterable[str]) -> None:
    """Hash the given .safetensors files and folders in a background thread, until `get_file_digest` is called."""
    global _thread  # process-wide: nothing that could own it is imported yet
    _stopped.clear()
    _thread = Thread(target=_digest, args=([*named],), daemon=True)
    _thread.start()


def get_file_digest(file: Path) -> FileDigest:
    """Return the digest started in the background if the file is unchanged, otherwise a new one."""
    if _thread is not None:
        _stopped.set()
        _thread.join()
    started, now = _started.pop(file, None), FileDigest(file)
    return started if started is not None and started.identity == now.identity else now


def _digest(named: Iterable[str]) -> None:
    with suppress(OSError, ValueError):  # the code that opens the file reports the error
        for path in map(Path, named):
            for file in sorted(path.glob("*.safetensors")) if path.is_dir() else [path]:
                if file.suffix == ".safetensors" and file.is_file():
                    started = _started.setdefault(file, FileDigest(file))
                    while not _stopped.is_set() and started.hash_more(BACKGROUND_BYTES):
                        pass

"""Named files in a local folder or under an object store prefix."""

import os
import re
import secrets
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import TypeVar

from pyarrow import fs

from ripieno.cluster.runtime_environment import ENGINE_VARIABLE
from ripieno.orchestrator.errors import StorageInvalid, StorageUnavailable
from ripieno.orchestrator.storage.safe_file_writes import write_durably
from ripieno.orchestrator.storage.uris import redact_credentials

PIECE_BYTES = 32 << 20
RETRY_S = 5.0
OUTAGE_S = 900.0
"""Time for which a run waits for its storage when it cannot go on without it, such as after its last step."""
STOPPED_S = 20.0
"""The same for a run that was asked to stop."""

_OUTAGE = re.compile(r"NETWORK_CONNECTION|UNAVAILABLE|INTERNAL_FAILURE|SLOW_DOWN|TIMEOUT|HTTP status 5")

T = TypeVar("T")


class Storage:
    """A folder of files at a path or a `pyarrow.fs` URI (file://, s3://, gs://, hdfs://).

    A local folder is created on the first write; a bucket must already exist. Any method may raise OSError.

    Args:
        check: Called before each change, which it prevents by raising.

    Attributes:
        folder: The absolute path, or "" for an object store.
        progress_s: The monotonic time at which `upload` last got further in a file than it had before.

    Raises:
        StorageInvalid: pyarrow does not support the URI.
    """

    def __init__(self, uri: str, check: Callable[[], None] = lambda: None) -> None:
        self._check, self.progress_s = check, 0.0
        self._sent_bytes: dict[str, int] = {}  # of unfinished uploads
        try:
            self._files, self._root = fs.FileSystem.from_uri(uri if "://" in uri else str(Path(uri).absolute()))
        except (ValueError, TypeError, KeyError, NotImplementedError) as error:
            raise StorageInvalid(redact_credentials(uri), redact_credentials(str(error))) from error
        self._local = isinstance(self._files, fs.LocalFileSystem)
        self.folder: str = self._root if self._local else ""

    def write(self, name: str, parts: Iterable[bytes | bytearray | memoryview]) -> None:
        """Replace a file with the concatenated parts.

        Local writes are atomic and durable. An object store may expose a partial file after a crash, so readers need a
        checksum; it also needs a second copy of the data in memory.
        """
        self._check()
        if self._local:
            path = Path(self._root) / name
            path.parent.mkdir(parents=True, exist_ok=True)
            write_durably(path, parts)
        else:
            data = b"".join(parts)  # join before opening: an aborted stream publishes partial data
            # Do not infer compression from the extension.
            stream = self._files.open_output_stream(f"{self._root}/{name}", compression=None)
            with stream:
                stream.write(data)

    def upload(self, name: str, file: Path) -> None:
        """Replace a file with a local one, holding one piece of it in memory."""
        with file.open("rb") as source:

            def read_pieces() -> Iterator[bytes]:
                for piece in iter(partial(source.read, PIECE_BYTES), b""):
                    yield piece
                    if source.tell() > self._sent_bytes.get(name, 0):
                        self._sent_bytes[name], self.progress_s = source.tell(), time.monotonic()

            if self._local:
                self.write(name, read_pieces())
            else:
                self._check()
                with self._files.open_output_stream(f"{self._root}/{name}", compression=None) as stream:
                    for piece in read_pieces():
                        stream.write(piece)
                        stream.flush()
        self._sent_bytes.pop(name, None)

    def read(self, name: str) -> memoryview:
        """Read a whole file. Raises FileNotFoundError."""
        with self._files.open_input_file(f"{self._root}/{name}") as file:
            return memoryview(file.read_buffer())

    def read_pieces(self, name: str, piece_bytes: int) -> Iterator[bytes]:
        """Yield a file's contents in pieces. Raises FileNotFoundError."""
        with self._files.open_input_file(f"{self._root}/{name}") as file:
            while piece := file.read(piece_bytes):
                yield piece

    def size_bytes(self, name: str) -> int:
        """Return a file's size. Raises FileNotFoundError."""
        with self._files.open_input_file(f"{self._root}/{name}") as file:
            return int(file.size())

    def names(self) -> set[str]:
        """List all file names. Cost: one listing."""
        found = self._files.get_file_info(fs.FileSelector(self._root, allow_not_found=True))
        return {info.base_name for info in found if info.is_file and info.extension != "tmp"}

    def list_sizes(self) -> dict[str, int]:
        """Return the size of each file, also in subfolders, by relative path. Keys that are not paths are left out."""
        found = self._files.get_file_info(fs.FileSelector(self._root, allow_not_found=True, recursive=True))
        sizes = {info.path.removeprefix(f"{self._root}/"): info.size for info in found if info.is_file}
        return {name: size for name, size in sizes.items() if {"", ".", ".."}.isdisjoint(name.split("/"))}

    def probe(self) -> None:
        """Write, list, read and delete a small file, as a run will."""
        name = f"ripieno-probe-{secrets.token_hex(8)}"
        self.write(name, [b"probe"])
        try:
            self.names()
            self.read(name)
        finally:
            self.remove(name)

    def remove(self, name: str) -> None:
        """Delete a file if it exists."""
        self._check()
        with suppress(FileNotFoundError):
            self._files.delete_file(f"{self._root}/{name}")


def retry_storage(uri: str, action: Callable[[], T], wait_s: float = 0.0, stopped: Callable[[], bool] = bool) -> T:
    """Call `action` until it raises no OSError. Raises StorageUnavailable after `wait_s`, or once `stopped`.

    The engine of a submitted run always waits out an outage, which would otherwise fail one queued run after another.
    """
    began_s = time.monotonic()
    while True:
        try:
            return action()
        except OSError as error:
            limit_s = OUTAGE_S if ENGINE_VARIABLE in os.environ and _OUTAGE.search(str(error)) else wait_s
            if time.monotonic() - began_s >= (min(limit_s, STOPPED_S) if stopped() else limit_s):
                raise StorageUnavailable(redact_credentials(uri), redact_credentials(str(error))) from error
        time.sleep(RETRY_S)

"""Named files in a local folder or under an object store prefix."""

import os
import re
import secrets
import time
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from pathlib import Path
from typing import Any

from pyarrow import fs

from ripieno.cluster.runtime_environment import ENGINE_VARIABLE
from ripieno.orchestrator.engine.storage.safe_file_writes import write_durably
from ripieno.orchestrator.engine.storage.split_objects import (
    FOLDER_SUFFIX,
    MAX_OBJECT_BYTES,
    read_index,
    remove_parts,
    write_parts,
)
from ripieno.orchestrator.engine.storage.uris import redact_credentials
from ripieno.orchestrator.errors import StorageInvalid, StorageUnavailable

PIECE_BYTES = 32 << 20
RETRY_S = 5.0
OUTAGE_S = 900.0
"""Time for which a run waits for its storage when it cannot go on without it, such as after its last step."""
STOPPED_S = 20.0
"""The same for a run that was asked to stop."""

_OUTAGE = re.compile(r"NETWORK_CONNECTION|UNAVAILABLE|INTERNAL_FAILURE|SLOW_DOWN|TIMEOUT|HTTP status 5")


class Storage:
    """A folder of files at a path or a `pyarrow.fs` URI (file://, s3://, gs://, hdfs://).

    A local folder is created on the first write; a bucket must already exist. Any method may raise OSError.
    A file that exceeds the store's limit for one object is stored in parts, and listed and read as one file.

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
        self._max_object_bytes = MAX_OBJECT_BYTES.get(self._files.type_name)
        self._split: set[str] = set()  # files that are known to have parts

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
            self._write_object(name, [data], len(data))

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
                self._write_object(name, read_pieces(), os.fstat(source.fileno()).st_size)
        self._sent_bytes.pop(name, None)

    def _write_object(self, name: str, pieces: Iterable[bytes], size_bytes: int) -> None:
        path = f"{self._root}/{name}"
        if self._max_object_bytes is not None and size_bytes > self._max_object_bytes:
            self._split.add(name)
            write_parts(self._files, path, pieces, self._max_object_bytes)
            return
        # Do not infer compression from the extension.
        with self._files.open_output_stream(path, compression=None) as stream:
            for piece in pieces:
                stream.write(piece)
                stream.flush()
        if name in self._split:
            self._remove_parts(name)

    def _remove_parts(self, name: str) -> None:
        if self._max_object_bytes is not None:
            remove_parts(self._files, f"{self._root}/{name}")
        self._split.discard(name)

    def _open_objects(self, name: str) -> Iterator[Any]:
        """Open a file, or else each of its parts in turn. Raises FileNotFoundError."""
        path = f"{self._root}/{name}"
        try:
            whole = self._files.open_input_file(path)
        except FileNotFoundError:
            index = None if self._max_object_bytes is None else read_index(self._files, path)
            if index is None:
                raise
        else:
            with whole:
                yield whole
            return
        self._split.add(name)
        for part in index.parts:
            with self._files.open_input_file(f"{path}{FOLDER_SUFFIX}/{part}") as file:
                yield file

    def read(self, name: str) -> memoryview:
        """Read a whole file. Raises FileNotFoundError."""
        buffers = [file.read_buffer() for file in self._open_objects(name)]
        return memoryview(buffers[0] if len(buffers) == 1 else b"".join(buffers))

    def read_pieces(self, name: str, piece_bytes: int) -> Iterator[bytes]:
        """Yield a file's contents in pieces. Raises FileNotFoundError."""
        for file in self._open_objects(name):
            while piece := file.read(piece_bytes):
                yield piece

    def size_bytes(self, name: str) -> int:
        """Return a file's size. Raises FileNotFoundError."""
        return sum(int(file.size()) for file in self._open_objects(name))

    def names(self) -> set[str]:
        """List all file names. Cost: one listing, and one read for each file in parts."""
        found = self._files.get_file_info(fs.FileSelector(self._root, allow_not_found=True))
        whole = {info.base_name for info in found if info.is_file and info.extension != "tmp"}
        return whole | self._measure_split_files(info.base_name for info in found if not info.is_file).keys()

    def list_sizes(self) -> dict[str, int]:
        """Return the size of each file, also in subfolders, by relative path. Keys that are not paths are left out."""
        found = self._files.get_file_info(fs.FileSelector(self._root, allow_not_found=True, recursive=True))
        sizes = {info.path.removeprefix(f"{self._root}/"): info.size for info in found if info.is_file}
        sizes = {name: size for name, size in sizes.items() if {"", ".", ".."}.isdisjoint(name.split("/"))}
        if self._max_object_bytes is None:
            return sizes
        folders = {name: name.rpartition("/")[0] for name in sizes}
        whole = {name: size for name, size in sizes.items() if not folders[name].endswith(FOLDER_SUFFIX)}
        return self._measure_split_files(set(folders.values())) | whole

    def _measure_split_files(self, folders: Iterable[str]) -> dict[str, int]:
        """Return the sizes of the complete files whose parts are in some of these folders."""
        if self._max_object_bytes is None:
            return {}
        names = [folder.removesuffix(FOLDER_SUFFIX) for folder in folders if folder.endswith(FOLDER_SUFFIX)]
        self._split.update(names)
        indexes = {name: read_index(self._files, f"{self._root}/{name}") for name in names}
        return {name: index.size_bytes for name, index in indexes.items() if index is not None}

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
        if name in self._split:
            self._remove_parts(name)
        try:
            self._files.delete_file(f"{self._root}/{name}")
        except FileNotFoundError:
            self._remove_parts(name)


def retry_storage[T](uri: str, action: Callable[[], T], wait_s: float = 0.0, stopped: Callable[[], bool] = bool) -> T:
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

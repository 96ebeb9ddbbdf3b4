"""Persistent values: one safetensors file each, in a folder or an object store."""

import re
from collections import defaultdict, deque
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from hashlib import sha256
from pathlib import Path
from threading import Lock
from typing import Protocol

from ripieno.cluster.mmap_cache import PIECE_BYTES, allocate_buffer, drop_pages, iter_pieces
from ripieno.cluster.shared_memory import Bytes
from ripieno.orchestrator.engine.core.messages import Ref
from ripieno.orchestrator.engine.storage.safe_file_writes import write_durably
from ripieno.orchestrator.errors import ValueConflict, ValueMissing

SHARD_BYTES = 64 << 20
_SHARD_WRITERS = 4
_SUFFIX = ".safetensors"
_FILE = re.compile(r"(?P<value>.+\.safetensors)(\.\d+-of-(?P<count>\d{1,6}))?")


class Files(Protocol):
    """A file backend: `orchestrator.storage.file_store.Storage`, or `MemoryFiles` when nothing must survive."""

    def write(self, name: str, parts: Iterable[Bytes]) -> None: ...
    def read_pieces(self, name: str, piece_bytes: int) -> Iterator[bytes]: ...
    def size_bytes(self, name: str) -> int: ...
    def names(self) -> set[str]: ...
    def remove(self, name: str) -> None: ...


class MemoryFiles(dict[str, bytes]):
    """Files in this process's memory."""

    def write(self, name: str, parts: Iterable[Bytes]) -> None:
        self[name] = b"".join(parts)

    def read_pieces(self, name: str, piece_bytes: int) -> Iterator[bytes]:
        yield self[name]

    def size_bytes(self, name: str) -> int:
        return len(self[name])

    def names(self) -> set[str]:
        return set(self)

    def remove(self, name: str) -> None:
        self.pop(name, None)


class PersistedValues:
    """The persisted values of one run. Each is written once, by one engine at a time.

    A file is named `<ref>.<checksum>.safetensors`. It is trusted only if this object wrote it or its checksum was
    registered with `register_checksums`, because an intact file may belong to another run or value. A value larger than
    `SHARD_BYTES` is split into shards, `<name>.00001-of-0000N`, and is valid once all of them exist.

    Several threads may write different values while one other thread reads or calls `retain`.
    """

    def __init__(self, files: Files) -> None:
        self._files = files
        self._files_by_ref: dict[str, list[str]] = {}  # the files of each complete value, in order
        self._broken: list[str] = []  # shards of incomplete writes
        found = defaultdict[tuple[str, int], list[str]](list)
        for match in filter(None, map(_FILE.fullmatch, sorted(files.names()))):
            found[match["value"], int(match["count"] or 1)].append(match[0])
        for (name, count), shards in found.items():
            if len(shards) == count and name not in self._files_by_ref:
                self._files_by_ref[name] = shards
            else:
                self._broken += shards
        self._sharding = Lock()  # guards _broken
        self._checksums: dict[Ref, str] = {}  # written or registered checksums
        self._damaged: set[str] = set()  # references whose read has failed
        self._offered: dict[Ref, str] = {}  # checksums of the files that workers wrote

    def register_checksums(self, checksums: Mapping[Ref, str]) -> None:
        """Register checksums from the run's journal. Those without a file are ignored."""
        self._checksums.update(checksums)

    def offer(self, ref: Ref, checksum: str, size_bytes: int) -> None:
        """Note the file of `write_value`, which `retain` leaves alone until it is adopted. Raises OSError."""
        if self._files.size_bytes(name := _format_name(ref, checksum)) != size_bytes:
            raise OSError(f"{name} is incomplete")
        self._offered[ref] = checksum

    def adopt(self, ref: Ref) -> bool:
        """Count an offered value as persisted. Return False if there is none."""
        if checksum := self._offered.pop(ref, ""):
            self._files_by_ref[_format_name(ref, checksum)] = [_format_name(ref, checksum)]
            self._checksums[ref] = checksum
        return bool(checksum)

    def checksum(self, ref: Ref) -> str | None:
        """Return a stored value's checksum, or None if it is not stored."""
        return self._checksums[ref] if ref in self else None

    def __contains__(self, ref: object) -> bool:
        return self.has_file(ref) and ref not in self._damaged

    def has_file(self, ref: object) -> bool:
        """Return whether a file exists for the value, even a corrupt one."""
        checksum = self._checksums.get(Ref(ref)) if isinstance(ref, str) else None
        return checksum is not None and f"{ref}.{checksum}{_SUFFIX}" in self._files_by_ref

    def write(self, ref: Ref, data: memoryview) -> None:
        """Store a value. Raises OSError. Cost on a local disk, with syncs: 5 ms for 4 MB, 0.13 s for 40 MB."""
        checksum = _compute_checksum([data])
        if self.has_file(ref) and self._checksums[ref] != checksum:
            self._remove(_format_name(ref, self._checksums[ref]))
        name = _format_name(ref, checksum)
        self._files_by_ref[name] = self._write_files(name, data)
        self._checksums[ref] = checksum
        self._damaged.discard(ref)

    def read(self, ref: Ref, allocate: Callable[[int], memoryview] = allocate_buffer) -> memoryview:
        """Stream a value into a buffer from `allocate`, and return the buffer.

        Raises ValueMissing if the value is absent or corrupt, and treats it as absent from then on.
        """
        if not self.has_file(ref):
            raise ValueMissing(
                ref, "the data is not in memory, and was either deleted from storage or never saved there"
            )
        try:
            data = self._read_files(self._files_by_ref[_format_name(ref, self._checksums[ref])], allocate)
        except FileNotFoundError as error:
            self._damaged.add(ref)
            raise ValueMissing(ref, f"the copy of this data on disk was deleted ({error})") from None
        if _compute_checksum([data]) != self._checksums[ref]:
            self._damaged.add(ref)
            raise ValueMissing(ref, f"its file {_format_name(ref, self._checksums[ref])} fails its checksum")
        return data

    def require_same(self, ref: Ref, parts: Sequence[Bytes]) -> None:
        """Raise ValueConflict unless the parts equal the persisted value."""
        if _compute_checksum(parts) != self._checksums[ref]:
            raise ValueConflict(ref)

    def retain(self, keep: Collection[Ref]) -> None:
        """Delete all other values, including value files that the run does not know."""
        kept = {_format_name(ref, self._checksums[ref]) for ref in keep if ref in self._checksums}
        for name in set(self._files_by_ref) - kept:
            self._remove(name)
        with self._sharding:
            while self._broken:
                self._files.remove(self._broken.pop())

    def _write_files(self, name: str, data: memoryview) -> list[str]:
        if data.nbytes <= SHARD_BYTES:
            self._files.write(name, iter_pieces(data))
            return [name]
        data = data.cast("B")
        parts = [iter_pieces(data[start : start + SHARD_BYTES]) for start in range(0, data.nbytes, SHARD_BYTES)]
        shards = [f"{name}.{number:05}-of-{len(parts):05}" for number in range(1, len(parts) + 1)]
        with self._sharding, ThreadPoolExecutor(_SHARD_WRITERS) as threads:
            self._broken = [*{*self._broken, *shards}]
            deque(threads.map(self._files.write, shards, parts), maxlen=0)
            self._broken = [*set(self._broken).difference(shards)]
        return shards

    def _read_files(self, files: Sequence[str], allocate: Callable[[int], memoryview]) -> memoryview:
        buffer, start = allocate(sum(map(self._files.size_bytes, files))), 0
        for file in files:
            for piece in self._files.read_pieces(file, PIECE_BYTES):
                buffer[start : start + len(piece)] = piece
                drop_pages(buffer[start : start + len(piece)])
                start += len(piece)
        return buffer.toreadonly()

    def _remove(self, name: str) -> None:
        for file in self._files_by_ref.pop(name, ()):
            self._files.remove(file)


def write_value(folder: Path, ref: Ref, data: memoryview) -> tuple[str, int]:
    """Write a value into the folder of another process's store. Return the rest of `offer`'s arguments."""
    checksum = _compute_checksum([data])
    write_durably(folder / _format_name(ref, checksum), iter_pieces(data))
    return checksum, data.nbytes


def _format_name(ref: str, checksum: str) -> str:
    return f"{ref}.{checksum}{_SUFFIX}"


def _compute_checksum(parts: Sequence[Bytes]) -> str:
    digest = sha256()
    for part in parts:
        for piece in iter_pieces(part):
            digest.update(piece)
    return digest.hexdigest()[:32]

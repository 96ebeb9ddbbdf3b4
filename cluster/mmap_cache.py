"""A cache of memory-mapped files.

Mapping a file in shared memory costs as much as copying it, because each page faults on first access. Value files are
reused, so each process sees the same few files and keeps them mapped.

A process that only passes a value on, such as the engine, goes through it with `iter_pieces`, which keeps at most one
piece resident.
"""

import mmap
import os
from collections.abc import Iterator
from tempfile import TemporaryFile
from threading import Lock
from weakref import WeakKeyDictionary, finalize

import numpy

MAX_MAPPINGS = 64
"""Read mappings, and write mappings, that a process caches. Each uses two descriptors."""

PIECE_BYTES = 1 << 22
"""The unit in which large values are streamed."""

_FAULT_AROUND_BYTES = 1 << 16  # Linux maps this aligned window on each read fault
_addresses = WeakKeyDictionary[mmap.mmap, int]()  # address of each shared file mapping made here
_addresses_lock = Lock()


def iter_pieces(data: bytes | bytearray | memoryview) -> Iterator[memoryview]:
    """Yield contiguous bytes in pieces, and call `drop_pages` on each piece of a large value once it was used."""
    view = memoryview(data)
    if view.nbytes <= PIECE_BYTES:
        yield view
        return
    view = view.cast("B")
    for start in range(0, len(view), PIECE_BYTES):
        yield view[start : start + PIECE_BYTES]
        drop_pages(view[start : start + PIECE_BYTES])


def drop_pages(view: memoryview) -> None:
    """Unmap a view's pages if it points into a mapped file. The contents stay, and are mapped again on access."""
    if not view.nbytes:
        return
    address = _get_address(view)
    with _addresses_lock:
        found = [(memory, base) for memory, base in _addresses.items() if base <= address < base + len(memory)]
    for memory, base in found:
        start = max(address - address % _FAULT_AROUND_BYTES - base, 0)
        memory.madvise(mmap.MADV_DONTNEED, start, address - base + view.nbytes - start)


def allocate_buffer(size_bytes: int) -> memoryview:
    """Return a writable buffer. A large one is a mapped temporary file, so that `drop_pages` applies to it."""
    if size_bytes <= PIECE_BYTES:
        return memoryview(bytearray(size_bytes))
    with TemporaryFile() as file:
        os.posix_fallocate(file.fileno(), 0, size_bytes)
        return memoryview(_map(file.fileno(), mmap.PROT_READ | mmap.PROT_WRITE))


def map_file(descriptor: int) -> memoryview:
    """Return a read-only view of a non-empty file, which is unmapped with its last view."""
    return memoryview(_map(descriptor, mmap.PROT_READ))


def _map(descriptor: int, protection: int) -> mmap.mmap:
    memory = mmap.mmap(descriptor, 0, prot=protection)
    with _addresses_lock:
        _addresses[memory] = _get_address(memory)
    return memory


def _get_address(buffer: mmap.mmap | memoryview) -> int:
    return int(numpy.frombuffer(buffer, dtype=numpy.uint8).__array_interface__["data"][0])


class _Mapped:
    """A mapping, with a descriptor that shows whether its file was unlinked."""

    def __init__(self, memory: mmap.mmap, descriptor: int) -> None:
        self.memory, self._descriptor = memory, descriptor
        finalize(self, os.close, descriptor).atexit = False

    @property
    def removed(self) -> bool:
        return os.fstat(self._descriptor).st_nlink == 0


class MmapCache:
    """A process's read-only or writable mappings. Thread-safe.

    The memory of an unlinked file is freed when another file is mapped, or with its last view.
    """

    def __init__(self, writable: bool) -> None:
        self._protection = mmap.PROT_READ | (mmap.PROT_WRITE if writable else 0)
        self._access = os.O_RDWR if writable else os.O_RDONLY
        self._lock = Lock()
        self._mapped: dict[int, _Mapped] = {}  # by inode, which cannot be reused while the file is open

    def view(self, path: str, descriptor: int) -> memoryview:
        """Return a view of the non-empty file at `path`.

        Args:
            descriptor: Open on that file; the caller closes it. Its lock lasts as long as the view or anything derived
                from it.

        Raises:
            FileNotFoundError: The file was removed or replaced.
        """
        memory = self._get_mapping(path, os.fstat(descriptor).st_ino)
        if memory is None:
            return memoryview(_map(descriptor, self._protection))  # mmap duplicates the descriptor
        array = numpy.frombuffer(memory, dtype=numpy.uint8)
        finalize(array, os.close, os.dup(descriptor)).atexit = False
        return memoryview(array)

    def prune(self) -> None:
        """Unmap the files that were unlinked. Their memory is freed with their last view."""
        with self._lock:
            self._drop_removed()

    def _drop_removed(self) -> None:
        for removed in [known for known, mapped in self._mapped.items() if mapped.removed]:
            del self._mapped[removed]

    def __contains__(self, inode: object) -> bool:
        return inode in self._mapped

    def _get_mapping(self, path: str, inode: int) -> mmap.mmap | None:
        """Return the cached mapping, creating it if necessary, or None if the cache is full."""
        with self._lock:
            if inode not in self._mapped:
                self._drop_removed()
                if len(self._mapped) == MAX_MAPPINGS:
                    return None
                other = os.open(path, self._access)  # mapping the caller's descriptor would keep its lock alive
                if os.fstat(other).st_ino != inode:
                    os.close(other)
                    raise FileNotFoundError(path)
                self._mapped[inode] = _Mapped(_map(other, self._protection), other)
            return self._mapped[inode].memory

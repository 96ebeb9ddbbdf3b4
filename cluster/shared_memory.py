"""Named immutable byte strings in a host's shared memory: a folder of files that are written once and read by mmap.

Allocating fresh pages costs four times as much as copying into them. A removed file is therefore kept as a spare until
the next `remove`, and is reused for the next value of its size, preferably by a process that has it mapped. A reader
holds a shared flock for as long as its view lives, and reuse requires an exclusive one, so a view never changes.

The owner can spill a value to a disk, where all processes find it under the same name.
"""

import errno
import fcntl
import os
import shutil
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from itertools import chain, count
from pathlib import Path
from typing import TypeAlias, TypeVar
from weakref import finalize

from ripieno.cluster.mmap_cache import MmapCache, iter_pieces, map_file
from ripieno.cluster.shared_memory_cleanup import (
    OWNER,
    PROCESS,
    SCRATCH,
    list_entries,
    make_unique_name,
    reap_folder,
    remove_folder,
)

Bytes: TypeAlias = bytes | bytearray | memoryview
T = TypeVar("T")

NAME_BYTES = 255
PAGE_BYTES = 4096  # the minimum size of a file

_SPARE = ".spare"  # <size in bytes>/<file>: removed files that can be reused
_SMALLEST_SPARE_BYTES = 1 << 16
_DISK = ".disk"  # a link to the folder of the spilled values
_DISK_RESERVE_BYTES = 64 << 20  # left free for the journal and the logs

_numbers = count()


class ValueConflict(Exception):
    """A name was written twice with different bytes. The file keeps the first ones."""

    def __init__(self, path: str) -> None:
        super().__init__(path)
        self.path = path

    def __str__(self) -> str:
        return (
            f"{self.path} already exists with different content; files in shared memory can be written only once; "
            "this is an internal error, please report it"
        )


class SharedMemoryFull(Exception):
    """The folder's file system has too little free space."""

    def __init__(self, path: str, needed_bytes: int, free_bytes: int) -> None:
        super().__init__(path, needed_bytes, free_bytes)
        self.path, self.needed_bytes, self.free_bytes = path, needed_bytes, free_bytes

    def __str__(self) -> str:
        return (
            f"{self.path} needs {_format_size(self.needed_bytes)}, but its file system has only "
            f"{_format_size(self.free_bytes)} free. A container gets 64 MB of /dev/shm by default: "
            "start it with --shm-size (Docker) or an emptyDir with medium Memory (Kubernetes), or use "
            "a smaller model or fewer workers."
        )


class Draft:
    """A buffer for a value that is being written. It is published once and must not be modified afterward.

    An unpublished draft is freed when it is garbage-collected.

    Attributes:
        buffer: Writable and uninitialized.
        temporary_path: The temporary file that backs the buffer, or None for private memory.
    """

    def __init__(self, buffer: memoryview, temporary: str | None) -> None:
        self.buffer, self.temporary_path = buffer, temporary
        self._unlink = None if temporary is None else finalize(self, _unlink, temporary)
        if self._unlink is not None:
            self._unlink.atexit = False

    def unlink(self) -> None:
        """Remove the temporary file's name now. The buffer stays valid."""
        if self._unlink is not None:
            self._unlink()


def can_read_spilled(folder: Path) -> bool:
    """Return whether this process sees where a shared folder's values are moved. One in a container may not."""
    link = folder / _DISK
    return not link.is_symlink() or link.readlink().parent.is_dir()


class SharedFolder:
    """A folder of values, shared by one user's processes on one host. Safe across threads and processes.

    Names that start with "." are not values; they may be used for sockets or tokens.

    Args:
        create: Create the folder (mode 0700) and own it: `close` removes it, as may `reap` after this process dies.
            Otherwise the folder must exist and `close` leaves it.
        writer: Alphanumeric tag on this process's unfinished files, for `abandon`. Default: a unique one.
        inherit: With `create`, take over the values of a dead owner of this folder.
        scratch: With `create`, let the fork server remove the folder as soon as this process dies.

    Raises:
        FileExistsError: `create` is set and a live process owns the folder. A dead process's folder is replaced.
        FileNotFoundError: `create` is not set and the folder does not exist.
        PermissionError: The folder belongs to another user.
    """

    def __init__(
        self, path: Path, create: bool, writer: str = "", *, inherit: bool = False, scratch: bool = False
    ) -> None:
        self.path = path
        self._writer = writer or f"{os.getpid()}-{PROCESS}"
        self._root = str(path)  # pathlib would add 50% to the cost of accessing a value
        self._owner = _create(path, inherit) if create else None
        if create and scratch:
            (path / SCRATCH).touch()
        if path.stat().st_uid != os.geteuid():
            raise PermissionError(
                errno.EPERM,
                "the shared-memory folder belongs to another user; remove it, or run as that user",
                str(path),
            )
        self._to_read, self._to_write = MmapCache(writable=False), MmapCache(writable=True)
        self._disk: Path | None = None

    def write(self, name: str, parts: Sequence[Bytes]) -> None:
        """Atomically store the concatenation of `parts` under a name. Writing the same bytes again is a no-op.

        Args:
            name: See `is_valid_name`.
            parts: Contiguous buffers.

        Raises:
            ValueConflict: The name exists with different bytes.
            SharedMemoryFull: There is not enough space.

        Cost: 45 µs for 0.4 MB, 0.3 ms for 4 MB and 5.3 ms for 40 MB into a spare; 2 to 4 times that in fresh memory.
        """
        path = self._get_path(name)
        views = [view.cast("B") for part in parts if (view := memoryview(part)).nbytes]
        size_bytes = sum(len(view) for view in views)
        if size_bytes >= _SMALLEST_SPARE_BYTES and os.path.exists(path):  # for small values, just write
            return self._require_same(path, views)
        temporary = self._make_temp_path()
        try:
            self._retry_without_spares(temporary, size_bytes, lambda: self._fill(temporary, size_bytes, views))
            self._name(temporary, path, views)
        finally:
            _unlink(temporary)
        return None

    def draft(self, size_bytes: int, *, together: bool = False) -> Draft:
        """Allocate a buffer in which a value can be computed without a copy. Raises SharedMemoryFull.

        Args:
            together: Back the buffer with a file, so that other processes can `join` in filling it.

        Cost: 20 µs for a spare that this process has mapped; otherwise the page faults of fresh memory.
        """
        if size_bytes < _SMALLEST_SPARE_BYTES and not together:
            return Draft(memoryview(bytearray(size_bytes)), None)
        temporary = self._make_temp_path()
        descriptor = self._retry_without_spares(
            temporary, size_bytes, lambda: self._allocate_file(temporary, size_bytes)
        )
        try:
            return Draft(self._to_write.view(temporary, descriptor), temporary)
        finally:
            os.close(descriptor)

    def join(self, temporary: str) -> memoryview:
        """Map another process's unpublished draft, given its `temporary` file."""
        descriptor = os.open(temporary, os.O_RDWR)
        try:
            return self._to_write.view(temporary, descriptor)
        finally:
            os.close(descriptor)

    def publish(self, name: str, draft: Draft) -> None:
        """Store a draft of this folder under a name, like `write`."""
        if draft.temporary_path is None:
            return self.write(name, [draft.buffer])
        try:
            return self._name(draft.temporary_path, self._get_path(name), [draft.buffer])
        finally:
            draft.unlink()

    def replace(self, name: str, draft: Draft) -> None:
        """Atomically replace a placeholder with a file-backed draft."""
        assert draft.temporary_path is not None
        os.rename(draft.temporary_path, self._get_path(name))

    def link(self, name: str, other: Path) -> bool:
        """Share another folder's value without copying it. Returns False if that folder does not have it.

        Raises:
            OSError: The folders cannot share files.
        """
        source, temporary = f"{other}/{name}", self._make_temp_path()
        try:
            os.link(source, temporary)
            if (
                os.stat(source).st_ino != os.stat(temporary).st_ino
            ):  # it became a spare meanwhile and may be overwritten
                return False
            os.rename(temporary, self._get_path(name))
            return True
        except FileNotFoundError:
            return False
        finally:
            _unlink(temporary)

    def read(self, name: str) -> memoryview:
        """Return a read-only view of a value, which stays valid after removal. Only small values are copied.

        Raises:
            KeyError: The name does not exist.

        Cost: 10 µs, plus 0.1 µs per KB of page faults when this process first maps the file.
        """
        try:
            return self._view(self._get_path(name))
        except FileNotFoundError, BlockingIOError:
            return self._read_spilled(name)

    def __contains__(self, name: str) -> bool:
        return os.path.exists(self._get_path(name)) or self.is_spilled(name)

    def names(self) -> list[str]:
        """Return all value names, sorted."""
        with os.scandir(self.path) as entries:
            names = {entry.name for entry in chain(entries, list_entries(f"{self._root}/{_DISK}"))}
        return sorted(name for name in names if not name.startswith("."))

    def size_bytes(self, name: str) -> int:
        """Return the size of a value. Raises KeyError."""
        for path in (self._get_path(name), self._get_disk_path(name)):
            with suppress(FileNotFoundError):
                return os.stat(path).st_size
        raise KeyError(name)

    def use_disk(self, folder: Path) -> None:
        """Let `spill` create a folder, which `close` removes. What a dead owner has left there may be damaged."""
        self._disk = folder.absolute()
        shutil.rmtree(self._disk, ignore_errors=True)
        os.symlink(self._disk, f"{self._root}/{_DISK}")

    def spill(self, name: str) -> None:
        """Move a value to the folder of `use_disk`. Its memory becomes a spare.

        Raises:
            KeyError: The name does not exist.
            OSError: The disk is full or failing. The value stays in memory.
        """
        assert self._disk is not None
        data = self.read(name)
        self._disk.mkdir(mode=0o700, exist_ok=True)
        if shutil.disk_usage(self._disk).free < len(data) + _DISK_RESERVE_BYTES:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC), str(self._disk))
        temporary = self._get_disk_path(f".{make_unique_name()}")
        try:
            _write_all(_create_file(temporary), [data])
            os.rename(temporary, self._get_disk_path(name))
        finally:
            _unlink(temporary)
        self._discard(self._get_path(name))

    def is_spilled(self, name: str) -> bool:
        return os.path.exists(self._get_disk_path(name))

    def remove(self, names: Iterable[str]) -> None:
        """Remove values, ignoring missing names. Mapped memory is freed after its last reader.

        The files become spares, and spares left unused since the last call are freed.
        """
        self._free_spares()
        for name in names:
            if not self._discard(self._get_path(name)):
                _unlink(self._get_disk_path(name))

    def trim(self) -> None:
        """Free the spares, and the removed files that this process still has mapped."""
        self._free_spares()
        self._to_read.prune()
        self._to_write.prune()

    def abandon(self, writer: str) -> None:
        """Free the unfinished files of a writer that has exited or whose work was cancelled."""
        for entry in list_entries(self._root):
            if entry.name.startswith(f".{writer}-"):
                _unlink(entry.path)

    def require_free_bytes(self, needed_bytes: int) -> None:
        """Raise SharedMemoryFull unless this many bytes are free."""
        full = self._make_full_error(needed_bytes)
        if full.free_bytes < needed_bytes:
            raise full

    def close(self) -> None:
        """Remove the folder if this object created it. Existing views stay valid."""
        if self._owner is not None:
            remove_folder(self.path)
            os.close(self._owner)
            self._owner = None
            if self._disk is not None:
                shutil.rmtree(self._disk, ignore_errors=True)

    def _discard(self, path: str) -> bool:
        """Remove a file from memory, and return whether it was there."""
        try:
            size_bytes = os.stat(path).st_size
            if size_bytes < _SMALLEST_SPARE_BYTES:
                os.unlink(path)
            else:
                self._make_spare(path, size_bytes)
        except FileNotFoundError:
            return False
        return True

    def _get_disk_path(self, name: str) -> str:
        return f"{self._root}/{_DISK}/{name}"

    def _read_spilled(self, name: str) -> memoryview:
        """Such a file is never reused, so it needs no lock. Raises KeyError."""
        try:
            with open(self._get_disk_path(name), "rb") as file:
                is_small = os.fstat(file.fileno()).st_size < _SMALLEST_SPARE_BYTES
                return memoryview(file.read()) if is_small else map_file(file.fileno())
        except FileNotFoundError:
            raise KeyError(name) from None

    def _make_full_error(self, needed_bytes: int) -> SharedMemoryFull:
        return _make_full_error(self.path, needed_bytes)

    def _get_path(self, name: str) -> str:
        if not is_valid_name(name):
            raise ValueError(
                f"{name[:300]!r} is not a valid name for data in shared memory: it must be 1 to {NAME_BYTES} bytes, "
                "without '/', a null character or a leading '.'"
            )
        return f"{self._root}/{name}"

    def _make_temp_path(self) -> str:
        return f"{self._root}/.{self._writer}-{next(_numbers)}"

    def _get_spare_folder(self, size_bytes: int) -> str:
        return f"{self._root}/{_SPARE}/{size_bytes}"

    def _make_spare(self, path: str, size_bytes: int) -> None:
        """Turn a file into a spare. Raises FileNotFoundError if another process removed it first."""
        spare = f"{self._get_spare_folder(size_bytes)}/{make_unique_name()}"
        try:
            os.rename(path, spare)
        except FileNotFoundError:  # usually the first spare of this size
            with suppress(FileExistsError):
                os.mkdir(self._get_spare_folder(size_bytes))
            os.rename(path, spare)

    def _name(self, temporary: str, path: str, views: Sequence[memoryview]) -> None:
        """Link a temporary file, whose content is `views`, to its final path. Raises ValueConflict."""
        if self.is_spilled(path.rpartition("/")[2]):
            self._require_same(path, views)
            return
        try:
            os.link(temporary, path)  # unlike a rename, fails if another process was first
        except FileExistsError:
            self._require_same(path, views)

    def _retry_without_spares(self, temporary: str, size_bytes: int, make: Callable[[], T]) -> T:
        """Call `make`, retrying once after freeing the spares if space runs out. Raises SharedMemoryFull."""
        try:
            return make()
        except OSError as error:
            _unlink(temporary)
            if error.errno != errno.ENOSPC:
                raise
        self._free_spares()
        try:
            return make()
        except OSError as error:
            _unlink(temporary)
            if error.errno != errno.ENOSPC:
                raise
            raise self._make_full_error(size_bytes) from None

    def _fill(self, temporary: str, size_bytes: int, views: Sequence[memoryview]) -> None:
        """Write the file `temporary`, reusing a spare if possible."""
        spare = self._take_spare(temporary, size_bytes) if size_bytes >= _SMALLEST_SPARE_BYTES else None
        _write_all(_create_file(temporary) if spare is None else spare, views)

    def _allocate_file(self, temporary: str, size_bytes: int) -> int:
        """Open a file of this size at `temporary`, reusing a spare if possible."""
        spare = self._take_spare(temporary, size_bytes)
        if spare is not None:
            return spare
        descriptor = _create_file(temporary)
        try:
            os.posix_fallocate(descriptor, 0, size_bytes)  # otherwise a full disk causes SIGBUS on first access
        except BaseException:
            os.close(descriptor)
            raise
        return descriptor

    def _take_spare(self, temporary: str, size_bytes: int) -> int | None:
        """Move an unread spare of this size to `temporary` and open it. Returns None if there is none."""
        spares = list(list_entries(self._get_spare_folder(size_bytes)))
        for spare in sorted(spares, key=lambda spare: spare.inode() not in self._to_write):
            with suppress(FileNotFoundError):  # another process took it first
                os.rename(spare.path, temporary)
                if os.stat(temporary).st_nlink > 1:  # still linked from another folder
                    os.unlink(temporary)
                    continue
                descriptor = os.open(temporary, os.O_RDWR)
                try:
                    fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
                    fcntl.flock(descriptor, fcntl.LOCK_UN)
                    return descriptor
                except BlockingIOError:  # still being read; the memory is freed after the reader
                    os.close(descriptor)
                    os.unlink(temporary)
        return None

    def _free_spares(self) -> None:
        for size in list_entries(f"{self._root}/{_SPARE}"):
            for spare in list_entries(size.path):
                _unlink(spare.path)  # unless it was just taken

    def _view(self, path: str) -> memoryview:
        """Return a file's bytes under a shared lock. Raises FileNotFoundError or BlockingIOError if it was removed."""
        descriptor = os.open(path, os.O_RDONLY)
        try:
            fcntl.flock(descriptor, fcntl.LOCK_SH | fcntl.LOCK_NB)
            stat = os.fstat(descriptor)
            if os.stat(path).st_ino != stat.st_ino:  # reused for another name between open and flock
                raise FileNotFoundError(path)
            if stat.st_size < _SMALLEST_SPARE_BYTES:
                return memoryview(os.read(descriptor, stat.st_size))
            return self._to_read.view(path, descriptor)
        finally:
            os.close(descriptor)

    def _require_same(self, path: str, views: Sequence[memoryview]) -> None:
        try:
            existing = self.read(path.rpartition("/")[2])
        except KeyError:
            return  # the first write won and has since been removed
        start = 0
        for view in views:
            if existing[start : start + len(view)] != view:
                raise ValueConflict(path)
            start += len(view)
        if start != len(existing):
            raise ValueConflict(path)


def is_valid_name(name: str) -> bool:
    """Return whether a value name is valid: 1 to NAME_BYTES bytes, without "/", NUL or a leading "."."""
    return bool(name) and name[0] != "." and "/" not in name and "\0" not in name and len(name.encode()) <= NAME_BYTES


def _create(path: Path, inherit: bool) -> int:
    """Create the folder atomically with its owner lock held, and return the lock's descriptor."""
    if not inherit:
        reap_folder(path)
    building = path.with_name(f".{path.name}-{make_unique_name()}")
    try:
        owner = _build_folder(building)
    except SharedMemoryFull:
        if not inherit:
            raise
        return _create(path, inherit=False)  # the inherited values may be what fills the file system
    if owner is None:
        return _create(path, inherit)
    try:
        if inherit:
            reap_folder(path, move_to=building)
        building.rename(path)
    except FileNotFoundError:  # `reap` had the lock first
        os.close(owner)
        return _create(path, inherit)
    except OSError:
        shutil.rmtree(building)
        os.close(owner)
        raise FileExistsError(
            errno.EEXIST,
            "the shared-memory folder is in use by another process; stop that process or wait for it to end",
            str(path),
        ) from None
    return owner


def _build_folder(folder: Path) -> int | None:
    """Build a locked folder; return the lock, or None if `reap` got it first. Cleans up before raising."""
    owner = None
    try:
        folder.mkdir(mode=0o700)
        owner = os.open(folder / OWNER, os.O_RDWR | os.O_CREAT, 0o600)
        fcntl.flock(owner, fcntl.LOCK_EX)
        os.write(owner, f"{os.getpid()}\n".encode())
        (folder / _SPARE).mkdir()
        return owner
    except BaseException as error:
        shutil.rmtree(folder, ignore_errors=True)
        if owner is not None:
            os.close(owner)
            if isinstance(error, FileNotFoundError):
                return None
        if isinstance(error, OSError) and error.errno == errno.ENOSPC:
            raise _make_full_error(folder.parent, PAGE_BYTES) from None
        raise


def _make_full_error(folder: Path, needed_bytes: int) -> SharedMemoryFull:
    stat = os.statvfs(folder)
    return SharedMemoryFull(str(folder), needed_bytes, stat.f_bavail * stat.f_frsize)


def _format_size(size_bytes: int) -> str:
    return f"{size_bytes / 1e6:,.0f} MB" if size_bytes >= 1e7 else f"{size_bytes / 1e3:,.1f} kB"


def _create_file(path: str) -> int:
    return os.open(path, os.O_RDWR | os.O_CREAT | os.O_EXCL, 0o600)


def _unlink(path: str) -> None:
    with suppress(FileNotFoundError):
        os.unlink(path)


def _write_all(descriptor: int, views: Sequence[memoryview]) -> None:
    """Write the views and close the descriptor. Twice as fast as mmap, and a full disk raises instead of SIGBUS."""
    try:
        for view in views:
            for piece in iter_pieces(view):
                while piece:
                    piece = piece[os.write(descriptor, piece) :]
    finally:
        os.close(descriptor)

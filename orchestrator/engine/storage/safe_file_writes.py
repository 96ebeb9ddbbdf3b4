"""Atomic, crash-safe file writes, and owner-only permissions (0600 for files, 0700 for folders)."""

import errno
import os
import stat
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from io import BufferedReader
from pathlib import Path

from ripieno.orchestrator.shared_contexts import share_between_threads

PRIVATE_UMASK = 0o077
_NEW_FILE = os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_NOFOLLOW  # a confined run may have left a link there


def write_durably(path: Path, parts: Iterable[bytes | bytearray | memoryview]) -> None:
    """Atomically replace a file with the concatenated parts.

    Writes a temporary file, syncs it, renames it and syncs the folder. A crash leaves the old or the new file, and at
    most a `.tmp` file that the next call overwrites.

    Raises:
        OSError: Writing failed. The error names the file.

    Cost: two syncs, from 0.3 ms on a fast disk to 20 ms.
    """
    temporary = path.with_name(path.name + ".tmp")
    try:
        with os.fdopen(os.open(temporary, _NEW_FILE, 0o666), "wb") as file:
            for part in parts:
                file.write(part)
            file.flush()
            os.fsync(file.fileno())
        temporary.rename(path)
    except OSError as error:
        with suppress(OSError):
            temporary.unlink()
        raise OSError(error.errno, error.strerror or str(error), str(path)) from None
    sync_folder(path.parent)


def open_file(path: Path) -> BufferedReader:
    """Open a regular file for reading. Raises OSError for anything else, such as a FIFO, which could block."""
    file = os.fdopen(os.open(path, os.O_RDONLY | os.O_NONBLOCK), "rb")
    if not stat.S_ISREG(os.fstat(file.fileno()).st_mode):
        file.close()
        raise OSError(errno.EINVAL, "not a regular file", str(path))
    return file


def read_file(path: Path, size: int = -1) -> bytes:
    """Read the first `size` bytes (all by default). Raises as `open_file`."""
    with open_file(path) as file:
        return file.read(size)


def sync_folder(folder: Path) -> None:
    """Make a folder's created, renamed and deleted entries survive a power loss."""
    descriptor = os.open(folder, os.O_RDONLY | os.O_DIRECTORY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


@contextmanager
@share_between_threads
def private_files() -> Iterator[None]:
    """Make files created in the block, and by processes started in it, unreadable to other users.

    Uses the umask, because MLflow, Arrow, safetensors and matplotlib create their own files. All threads share the
    umask, so it is restored only when the last open block ends.
    """
    before = os.umask(PRIVATE_UMASK)
    try:
        yield
    finally:
        os.umask(before)

"""Exclusive write access to a journal. An engine that has lost access finds out before its next write."""

import fcntl
import os
import socket
from pathlib import Path
from typing import NamedTuple, Protocol

from ripieno.cluster.fork_hooks import cancel_close_on_fork, close_on_fork
from ripieno.orchestrator.engine.storage.safe_file_writes import read_file
from ripieno.orchestrator.errors import JournalHeld, JournalLost


class Lease(Protocol):
    """The right to write one journal, held from construction until `release`."""

    def fence(self, last: int) -> int:
        """Return this lease's fencing number: higher than `last`, and lower than that of any later lease."""

    def check(self) -> None:
        """Raise JournalLost if another engine has taken over. Called before each record, so it must be fast."""

    def release(self) -> None:
        """Release the lease. Call it only once."""


class LockHolder(NamedTuple):
    """The last process that locked a run's journal. It may have exited.

    Attributes:
        pid: Its process ID, or 0 if unknown.
        host: Its host name.
    """

    pid: int
    host: str


def read_lock_holder(folder: Path) -> LockHolder:
    """Return the last holder of a journal folder's lock. A missing or partial line gives an unknown holder."""
    try:
        pid, host = read_file(folder / "lock").decode().splitlines()[-1].split()
        return LockHolder(int(pid), host)
    except OSError, IndexError, ValueError:
        return LockHolder(0, "an unknown host")


class JournalLock:
    """A `Lease` backed by an exclusive flock on `<folder>/lock`.

    The kernel releases the lock when the process dies. Each writer appends a line with its process ID and host, so the
    file only grows. A changed size or inode therefore means that another engine took over, for example after the lock
    file was deleted or a network file system dropped the lock.

    Raises:
        JournalHeld: Another process holds the lock.
    """

    def __init__(self, folder: Path) -> None:
        self._path = folder / "lock"
        self._descriptor = os.open(self._path, os.O_RDWR | os.O_CREAT | os.O_APPEND, 0o600)
        close_on_fork(self._descriptor)  # otherwise a fork in user code would keep the lock after this process exits
        try:
            fcntl.flock(self._descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            self.release()
            raise JournalHeld(str(folder), *read_lock_holder(folder)) from None
        except BaseException:
            os.close(self._descriptor)
            raise
        self._identity = _get_file_identity(os.fstat(self._descriptor))

    def fence(self, last: int) -> int:
        """Append this process to the lock file and return the next fencing number. Raises OSError."""
        try:
            os.write(self._descriptor, f"{os.getpid()} {socket.gethostname()}\n".encode())
        except OSError as error:
            raise OSError(error.errno, error.strerror, str(self._path)) from None
        self._identity = _get_file_identity(os.fstat(self._descriptor))
        return last + 1

    def check(self) -> None:
        """Raise JournalLost if the lock file has changed. Cost: one stat, 1 µs."""
        try:
            now = _get_file_identity(self._path.stat())
        except FileNotFoundError:
            now = None
        if now != self._identity:
            raise JournalLost(str(self._path.parent), *read_lock_holder(self._path.parent))

    def release(self) -> None:
        cancel_close_on_fork(self._descriptor)
        os.close(self._descriptor)


def _get_file_identity(stat: os.stat_result) -> tuple[int, int]:
    return stat.st_ino, stat.st_size

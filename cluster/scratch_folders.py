"""Temporary folders that are removed even if their process is killed."""

from __future__ import annotations

import atexit
import fcntl
import os
import secrets
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from hashlib import sha256
from pathlib import Path
from socket import gethostname
from tempfile import gettempdir

from ripieno.cluster.runtime_environment import CONFINED_VARIABLE
from ripieno.cluster.shared_memory import SharedFolder
from ripieno.cluster.shared_memory_cleanup import TEMPORARY_PREFIX, lock_folder, reap, reap_folder, reap_temporary

RAY_PREFIX = "ripieno-ray-"
LONGEST_RAY_PARENT = 16
"""Longest usable temporary directory path: Ray adds 90 characters, and a socket path may have 107."""


@contextmanager
def make_scratch_folder(parent: Path | None = None) -> Iterator[Path]:
    """Yield a new private folder, after removing those of killed processes."""
    parent = parent or Path(gettempdir())
    reap_temporary(parent)
    yield from _hold_folder(parent, TEMPORARY_PREFIX)


def join_scratch_folder(key: str) -> Path:
    """Return the private folder of all processes on this host that know a secret. It goes when the last one exits."""
    parent = Path(gettempdir())
    reap_temporary(parent)
    folder = parent / f"{TEMPORARY_PREFIX}{sha256(f'{gethostname()} {key}'.encode()).hexdigest()[:16]}"
    atexit.register(reap_temporary, parent)
    atexit.register(os.close, lock_folder(folder))
    return folder


@contextmanager
def make_ray_folder() -> Iterator[Path]:
    """Yield a private temporary folder whose subfolder `r` has a path that is short enough for Ray's sockets.

    Ray makes that subfolder world-accessible. Folders left by killed processes are removed.
    """
    parent = _find_ray_parent()
    with suppress(OSError):  # a process of a killed engine may still be writing
        reap(parent, RAY_PREFIX)
    yield from _hold_folder(parent, RAY_PREFIX)


@contextmanager
def join_ray_folder(key: str) -> Iterator[tuple[Path, Callable[[], bool]]]:
    """Yield the temporary folder of all processes on this host that know a secret, and a function to leave it.

    The function returns True in the last of them, which then has the folder to itself. Hosts with the same TMPDIR give
    it the same path.
    """
    folder = _find_ray_parent() / f"{RAY_PREFIX}{sha256(key.encode()).hexdigest()[:16]}"
    lock = lock_folder(folder)

    def leave() -> bool:
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:  # Linux has dropped the shared lock, so the next process does not wait for this one
            return False
        return True

    try:
        yield folder, leave
    finally:
        os.close(lock)
        with suppress(OSError):
            reap_folder(folder)


def _find_ray_parent() -> Path:
    short = Path("/tmp", Path(os.environ.get(CONFINED_VARIABLE, "")).name)
    return Path(gettempdir()) if len(gettempdir()) <= LONGEST_RAY_PARENT else short


def _hold_folder(parent: Path, prefix: str) -> Iterator[Path]:
    folder = SharedFolder(parent / f"{prefix}{secrets.token_hex(4)}", create=True)
    try:
        yield folder.path
    finally:
        with suppress(OSError):  # a user's program may have removed it
            folder.close()

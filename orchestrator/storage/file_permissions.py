"""Owner-only permissions (0600 for files, 0700 for folders) on everything that a run writes."""

import os
from collections.abc import Iterator
from contextlib import contextmanager
from threading import RLock

PRIVATE_UMASK = 0o077

_lock, _depth, _before = RLock(), 0, PRIVATE_UMASK  # open blocks in all threads, and the umask before the first
os.register_at_fork(before=_lock.acquire, after_in_parent=_lock.release, after_in_child=_lock.release)


@contextmanager
def private_files() -> Iterator[None]:
    """Make files created in the block, and by processes started in it, unreadable to other users.

    Uses the umask, because MLflow, Arrow, safetensors and matplotlib create their own files. All threads share the
    umask, so it is restored only when the last open block ends.
    """
    global _depth, _before
    with _lock:
        previous = os.umask(PRIVATE_UMASK)
        _depth, _before = _depth + 1, _before if _depth else previous
    try:
        yield
    finally:
        with _lock:
            _depth -= 1
            if not _depth:
                os.umask(_before)

"""Contexts that change a setting of the whole process, and that several threads may be in at once."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import wraps
from threading import RLock

_lock = RLock()
if hasattr(os, "register_at_fork"):  # Windows must get as far as the message that it is unsupported
    os.register_at_fork(before=_lock.acquire, after_in_parent=_lock.release, after_in_child=_lock.release)


def share_between_threads(change: Callable[[], Iterator[None]]) -> Callable[[], Iterator[None]]:
    """Make the generator of a `contextmanager` start with the first open block, and end with the last.

    Otherwise a block that starts during another and outlasts it would restore the changed setting.
    """
    stack = ExitStack()
    depth = 0

    @wraps(change)
    def shared() -> Iterator[None]:
        nonlocal depth
        with _lock:
            if not depth:
                stack.enter_context(contextmanager(change)())
            depth += 1
        try:
            yield
        finally:
            with _lock:
                depth -= 1
                if not depth:
                    stack.close()

    return shared

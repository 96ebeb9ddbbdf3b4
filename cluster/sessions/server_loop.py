"""The session server's event loop, on which the engine's thread may act while the loop's own thread sleeps.

Waking another thread costs more than handling a small message. So the engine sends its own assignments, and reads the
local workers' sockets itself while it waits for them. When it is busy, the loop's thread reads them.
"""

from __future__ import annotations

import asyncio
import os
import select
import selectors
from collections import deque
from collections.abc import Callable
from threading import Lock
from time import monotonic
from typing import Any
from weakref import finalize

MAX_POLL_S = 3600.0  # `poll` cannot wait for arbitrarily long


class _UnlockingSelector(selectors.DefaultSelector):
    """A selector that releases a lock while it waits."""

    def __init__(self, lock: Lock) -> None:
        super().__init__()
        self._lock = lock

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        self._lock.release()
        try:
            return super().select(timeout)
        finally:
            self._lock.acquire()


class ServerLoop(asyncio.SelectorEventLoop):
    """An event loop whose callbacks run one at a time, but not all on its own thread.

    Those given to `call_in_order` and `add_shared_reader` may run on another thread. They may write to transports and
    complete futures, but must not block, start timers or use `asyncio.get_running_loop`.
    """

    def __init__(self) -> None:
        self._running_callbacks = Lock()
        self._is_borrowed = False  # the lock's holder is not the loop's thread
        self._calls: deque[Callable[[], object]] = deque()
        self._readers: dict[int, Callable[[], None]] = {}
        self._sockets = select.epoll()  # of `_readers`
        self._gate = select.epoll()  # shows `_sockets` to the loop's thread, except during `read_until`
        self._gate.register(self._sockets, select.EPOLLIN)
        self._is_polling = False  # a thread in `read_until` needs `_wake_up`
        self._wake_up = os.eventfd(0, os.EFD_NONBLOCK | os.EFD_CLOEXEC)
        finalize(self, os.close, self._wake_up).atexit = False  # not in `close`, which may race with `wake`
        self._poll = select.poll()
        for descriptor in (self._sockets.fileno(), self._wake_up):
            self._poll.register(descriptor, select.POLLIN)
        super().__init__(_UnlockingSelector(self._running_callbacks))
        self.add_reader(self._gate, self._read)

    def run_forever(self) -> None:
        with self._running_callbacks:
            super().run_forever()

    def close(self) -> None:
        super().close()
        self._gate.close()
        self._sockets.close()

    def call_soon(self, callback: Any, *args: Any, context: Any = None) -> asyncio.Handle:  # type: ignore[override]
        schedule = self.call_soon_threadsafe if self._is_borrowed else super().call_soon
        return schedule(callback, *args, context=context)

    def call_in_order(self, callback: Callable[[], object]) -> None:
        """Run a callback after all that were given before: at once if the loop is idle. Thread-safe.

        Raises:
            RuntimeError: The loop is closed.
        """
        self._calls.append(callback)
        if not self._try_here(self._run_calls):
            self.call_soon_threadsafe(self._run_calls)

    def add_shared_reader(self, descriptor: int, callback: Callable[[], None]) -> None:
        """Act like `add_reader`, but let `read_until` run the callback too. It may find nothing to read."""
        self._readers[descriptor] = callback
        self._sockets.register(descriptor, select.EPOLLIN)

    def remove_shared_reader(self, descriptor: int) -> None:
        del self._readers[descriptor]
        self._sockets.unregister(descriptor)

    def read_until(self, is_done: Callable[[], bool], timeout_s: float | None) -> None:
        """Run the shared readers on this thread until `is_done` or the timeout. Returns early if the loop is busy.

        Call it from one thread. Any other thread that makes `is_done` true must then call `wake`.
        """
        ends_s = monotonic() + (MAX_POLL_S if timeout_s is None else min(timeout_s, MAX_POLL_S))
        if not self._readers or is_done():
            return
        self._gate.modify(self._sockets, 0)
        try:
            while self._wait_for_sockets(is_done, ends_s) and self._try_here(self._read) and not is_done():
                pass
        finally:
            if not self._gate.closed:
                self._gate.modify(self._sockets, select.EPOLLIN)

    def wake(self) -> None:
        """Make `read_until` check its condition. It may be called from any thread, and from a signal handler."""
        if self._is_polling:
            os.eventfd_write(self._wake_up, 1)

    def _wait_for_sockets(self, is_done: Callable[[], bool], ends_s: float) -> bool:
        """Wait for a readable socket or for `wake`. Return False if `is_done` already, or if the time is up."""
        self._is_polling = True
        try:
            left_s = ends_s - monotonic()
            ready = [] if is_done() or left_s <= 0 else self._poll.poll(1e3 * left_s)
        finally:
            self._is_polling = False
        if (self._wake_up, select.POLLIN) in ready:
            os.eventfd_read(self._wake_up)
        return bool(ready)

    def _try_here(self, callback: Callable[[], None]) -> bool:
        """Run a callback on this thread, unless another one is running. Return whether it ran."""
        if not self.is_running() or not self._running_callbacks.acquire(blocking=False):
            return False
        try:
            self._is_borrowed = True
            callback()
        finally:
            self._is_borrowed = False
            self._running_callbacks.release()
        return True

    def _run_calls(self) -> None:
        while self._calls:
            self._calls.popleft()()

    def _read(self) -> None:
        for descriptor, _ in self._sockets.poll(0, len(self._readers) + 1):
            if descriptor in self._readers:
                self._readers[descriptor]()

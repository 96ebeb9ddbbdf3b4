"""SIGINT and SIGTERM handling: the first signal stops the run gracefully, the second exits immediately."""

from __future__ import annotations

import os
import signal
from collections.abc import Callable
from types import FrameType, TracebackType
from typing import NoReturn, Self

INTERRUPTED = 130
STOP_SIGNALS = (signal.SIGINT, signal.SIGTERM)
SHOW_CURSOR = b"\x1b[?25h"


def end_command(number: int, frame: FrameType | None) -> NoReturn:
    """Raise KeyboardInterrupt from a frame that `is_shutdown_request` can tell apart from user code."""
    raise KeyboardInterrupt


class Interrupts:
    """Context manager that catches stop signals. Calling it returns True once a stop has been requested."""

    def __init__(self) -> None:
        self._requested = False
        self._signal_count = 0  # signals received
        self._callbacks: list[Callable[[], None]] = []

    def __call__(self) -> bool:
        return self._requested

    def notify(self, callback: Callable[[], None]) -> None:
        """Register a callback for the first signal. It runs in the signal handler: keep it quick and reentrant."""
        self._callbacks.append(callback)
        if self._requested:
            callback()

    def __enter__(self) -> Self:
        self._arrived, write_end = os.pipe()
        for descriptor in (self._arrived, write_end):
            os.set_blocking(descriptor, False)
        self._previous_wakeup = signal.set_wakeup_fd(write_end, warn_on_full_buffer=False), write_end
        self._previous_handlers = {number: signal.signal(number, self._handle_stop_signal) for number in STOP_SIGNALS}
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        for number, before in self._previous_handlers.items():
            signal.signal(number, before)
        previous_fd, write_end = self._previous_wakeup
        signal.set_wakeup_fd(previous_fd)
        os.close(write_end)
        os.close(self._arrived)

    def _handle_stop_signal(self, number: int, frame: FrameType | None) -> None:
        self._signal_count += max(1, self._count_new_signals())
        if self._signal_count > 1:
            os.write(2, SHOW_CURSOR + b"exited immediately; the journal is intact up to its last entry\n")
            os._exit(INTERRUPTED)
        self._requested = True
        for callback in self._callbacks:
            callback()

    def _count_new_signals(self) -> int:
        """Count the signals since the last call.

        Python calls the handler only once for all signals that arrive during one long native call, such as plotting.
        """
        try:
            return sum(number in STOP_SIGNALS for number in os.read(self._arrived, 1 << 10))
        except BlockingIOError:
            return 0

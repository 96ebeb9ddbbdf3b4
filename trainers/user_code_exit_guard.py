"""Guards that stop user code from exiting the host process, or from returning into it in a forked child."""

from __future__ import annotations

import os
import signal
import sys
import traceback
from collections.abc import Iterator
from contextlib import contextmanager
from threading import current_thread, main_thread
from types import FrameType
from typing import NoReturn

HANDLERS = ("ripieno.orchestrator.cli.", "ray.", "__main__")
"""Modules whose signal handlers may end the process, by an exception or by `os._exit`."""


class ProcessExit(SystemExit):
    """The user's code called os._exit with this code."""

    def __str__(self) -> str:
        return f"os._exit({self.code}) was called"


@contextmanager
def intercept_exits() -> Iterator[None]:
    """Make `os._exit` in the main thread raise ProcessExit while user code runs.

    Otherwise the process would die without a reason, and so would its replacement. Other threads and our own signal
    handlers can still exit. A child forked inside the block exits normally, at the latest when it leaves the block.

    Cost: 2 µs.
    """
    end, pid = os._exit, os.getpid()
    is_main = current_thread() is main_thread()  # overlapping blocks of two threads would restore the wrong function

    def raise_exit(status: int) -> NoReturn:
        if os.getpid() != pid or current_thread() is not main_thread() or _is_handler(sys._getframe().f_back):
            end(status)
        raise ProcessExit(status)

    if is_main:
        os._exit = raise_exit
    try:
        yield
    except BaseException as error:
        if os.getpid() != pid:
            end(_get_exit_status(error))
        raise
    finally:
        if is_main:
            os._exit = end
        if os.getpid() != pid:
            end(0)


def is_shutdown_request(error: BaseException) -> bool:
    """Return whether an exception came from a signal to this process.

    `sys.exit` or KeyboardInterrupt raised by user code is instead a bug that must be reported.
    """
    if isinstance(error, KeyboardInterrupt) and signal.getsignal(signal.SIGINT) is signal.default_int_handler:
        return True  # assume Ctrl-C: Python's default handler leaves no frame in the traceback
    frames = [frame for frame, _ in traceback.walk_tb(error.__traceback__)]
    return isinstance(error, SystemExit | KeyboardInterrupt) and bool(frames) and _is_handler(frames[-1])


def _is_handler(frame: FrameType | None) -> bool:
    return frame is not None and str(frame.f_globals.get("__name__")).startswith(HANDLERS)


def _get_exit_status(error: BaseException) -> int:
    """Return the exit status that Python would use for this exception."""
    if not isinstance(error, SystemExit):
        return 1
    return error.code if isinstance(error.code, int) else int(error.code is not None)

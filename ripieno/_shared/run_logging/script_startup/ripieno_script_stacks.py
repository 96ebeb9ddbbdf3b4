"""Lets a command's worker read this process's stack, which needs no thread, no ptrace and no responsive interpreter."""

import faulthandler
import os
import signal
from contextlib import suppress

DUMP_SIGNAL = signal.SIGURG
"""Ignored by default, so it cannot end a process that has lost the handler."""

PREFIX = "ripieno-stacks-"


def install(folder: str) -> None:
    """Have this process and its forks answer DUMP_SIGNAL, each in a deleted file that the worker finds in /proc."""

    def register() -> None:
        path = f"{folder}/{PREFIX}{os.getpid()}"
        with suppress(OSError):
            descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_APPEND, 0o600)
            os.unlink(path)  # noqa: PTH108  # imports less
            # Reading the stacks of other threads while they run can crash the process.
            faulthandler.register(DUMP_SIGNAL, descriptor, all_threads=False)

    register()
    os.register_at_fork(after_in_child=register)

"""The survival of a rank when a scheduler sends SIGTERM to all processes of its node, as Slurm does to preempt a job.

The node gets the signal too. It asks its ranks to save, and then sends its own.
"""

from __future__ import annotations

import os
import signal
import threading
from collections.abc import Callable
from multiprocessing.util import register_after_fork
from typing import Any

from torch.utils.data import get_worker_info

from ripieno.cluster.subprocess_reaper import read_scheduler_pid


class SigtermDeferral:
    """It does nothing unless the node has such a scheduler.

    Args:
        is_terminating: Returns True once the node sends SIGTERM itself.
    """

    def __init__(self, is_terminating: Callable[[], bool]) -> None:
        self._is_terminating = is_terminating
        self._previous: Any = None
        self._deferring_pid = 0
        if read_scheduler_pid():
            register_after_fork(self, _protect_worker)

    def begin(self) -> None:
        """Call it before the first step, when a framework has set its handler."""
        if read_scheduler_pid() and self._previous is None and _is_main_thread():
            self._previous = signal.signal(signal.SIGTERM, self._handle) or signal.SIG_DFL
            self._deferring_pid = os.getpid()

    def end(self) -> None:
        """Restore the earlier handler, also in a child in which a fork hook has removed this one."""
        is_replaced = signal.getsignal(signal.SIGTERM) not in (self._handle, signal.SIG_DFL)
        if self._deferring_pid and _is_main_thread() and not is_replaced:
            signal.signal(signal.SIGTERM, self._previous)
        self._deferring_pid = 0

    def _handle(self, number: int, frame: Any) -> None:
        if os.getpid() == self._deferring_pid and not self._is_terminating():
            return
        if callable(self._previous):
            self._previous(number, frame)
        elif self._previous == signal.SIG_DFL:
            signal.signal(number, signal.SIG_DFL)
            signal.raise_signal(number)


def _protect_worker(deferral: SigtermDeferral) -> None:
    """A rank fails if its loader's workers end. They set a handler of their own, so the signal must not reach it."""
    deferral.end()
    if signal.getsignal(signal.SIGCONT) == signal.SIG_DFL:
        signal.signal(signal.SIGCONT, lambda *_: None)
    signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTERM})
    threading.Thread(
        target=_pass_on_signals, args=(read_scheduler_pid(), threading.get_ident()), name="SIGTERM", daemon=True
    ).start()


def _pass_on_signals(scheduler: int, main_thread: int) -> None:
    while True:
        sender = signal.sigwaitinfo({signal.SIGTERM}).si_pid
        if sender == os.getppid() and get_worker_info() is not None:
            os._exit(0)  # as PyTorch's handler does, which would not learn the sender
        if sender != scheduler:
            signal.raise_signal(signal.SIGTERM)
            signal.pthread_sigmask(signal.SIG_UNBLOCK, {signal.SIGTERM})  # delivers it
            signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTERM})
            signal.pthread_kill(main_thread, signal.SIGCONT)  # a Python handler runs only once that wakes


def _is_main_thread() -> bool:
    return threading.current_thread() is threading.main_thread()

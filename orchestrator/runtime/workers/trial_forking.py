"""A fork for each trial, from the process that imported the objective, so that every trial starts from one state."""

from __future__ import annotations

import atexit
import ctypes
import faulthandler
import gc
import importlib
import io
import mmap
import multiprocessing.util
import os
import re
import signal
import sys
import threading
import time
from collections.abc import Callable, Iterable
from contextlib import suppress
from pathlib import Path
from typing import NoReturn

from ripieno._shared.warning_kinds import Warn
from ripieno.cluster.subprocess_reaper import become_subreaper, kill_descendants

THREADS_S, CLEANUP_S = 30, 3
"""Time for the threads that a trial leaves running, before its result counts, and for its exit handlers."""

SETTLE_S, POLL_S = 0.3, 0.01  # time for threads or processes that are already ending
OMP_PAUSE_HARD = 2
_FILE_TYPES = frozenset((io.TextIOWrapper, io.BufferedWriter, io.BufferedRandom))


class TrialForks:
    """Create it before the objective is imported, so that it can tell what the import changed."""

    def __init__(self, reseed: Callable[[], None]) -> None:
        os.environ.setdefault("PYTORCH_NVML_BASED_CUDA_CHECK", "1")  # torch.cuda.is_available() then leaves CUDA alone
        os.environ.setdefault("MLFLOW_DISABLE_TELEMETRY", "true")  # it would start threads
        self._reseed = reseed
        self._descriptors = _list_descriptors()

    def prepare(self) -> str:
        """Prepare for forks after the import. Return what the import did that a fork would break or share, or ""."""
        if "torch" in sys.modules:
            with suppress(Exception):
                importlib.import_module("torch._dynamo")  # each trial's first optimizer would, for over a second
        mappings = [line.split(maxsplit=5) for line in Path("/proc/self/maps").read_text().splitlines()]
        opened = dict(_list_descriptors().items() - self._descriptors.items())
        if any(target.startswith("socket:") for target in opened.values()):
            return "opens a connection or initializes a GPU"
        if any(fields[1] == "rw-s" and "/sem." not in fields[-1] for fields in mappings):
            return "creates shared memory or initializes a GPU"
        with suppress(ChildProcessError):
            os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT)
            return "starts a process"
        if not _end_thread_pools({fields[-1] for fields in mappings if re.search("/lib[gi]?omp", fields[-1])}):
            return "starts a thread or initializes a GPU"
        self._files = _list_files()
        self._offsets = {}
        for descriptor in opened:
            with suppress(OSError):
                if not Path(f"/proc/self/fd/{descriptor}").lstat().st_mode & 0o200:  # open for reading only
                    self._offsets[descriptor] = os.lseek(descriptor, 0, os.SEEK_CUR)
        return ""

    def serve(self, run_trial: Callable[[], object], send: Callable[[object], None]) -> None:
        """Call `run_trial` in one fork after another, until it raises. If a fork crashes, end in the same way."""
        become_subreaper()
        on_sigterm, outcome = signal.signal(signal.SIGTERM, signal.SIG_DFL), mmap.mmap(-1, 1)
        crashed, answered, disconnected = range(3)
        self._flush_files()
        gc.freeze()  # a collection in a fork would copy every page
        while outcome[0] != disconnected:
            outcome[0] = crashed
            if not (child := os.fork()):
                try:
                    signal.signal(signal.SIGTERM, on_sigterm or signal.SIG_DFL)
                    self._restore_state()
                    result = run_trial()
                    _join_threads()
                    self._flush_files()
                    send(result)
                    outcome[0] = answered
                    _run_exit_handlers()
                    self._flush_files()
                except EOFError, ConnectionError:
                    outcome[0] = disconnected
                finally:
                    os._exit(1)
            code = os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
            _end_descendants()
            if outcome[0] == crashed:
                _exit_with(code)

    def _flush_files(self) -> None:
        _flush([*self._files, *_list_files()])

    def _restore_state(self) -> None:
        """Make a fork like a new process."""
        atexit._clear()  # the import's handlers, such as the deletion of a temporary folder, run with the server's end
        for descriptor, offset in self._offsets.items():
            os.lseek(descriptor, offset, os.SEEK_SET)
        self._reseed()


def finish_fork() -> None:
    """Do what the interpreter does at its exit, in a process that ends with `os._exit`."""
    _join_threads()
    _run_exit_handlers()
    _flush(_list_files())


def _flush(files: Iterable[io.IOBase]) -> None:
    for file in files:
        with suppress(OSError, ValueError):
            file.flush()


def _list_files() -> list[io.IOBase]:
    """Return the buffered files. In a fork, only those that it opened are found."""
    return [item for item in gc.get_objects() if type(item) in _FILE_TYPES]


def _list_descriptors() -> dict[int, str]:
    targets = {}
    for link in Path("/proc/self/fd").iterdir():
        with suppress(OSError):
            targets[int(link.name)] = str(link.readlink())
    return targets


def _end_thread_pools(openmp_libraries: set[str]) -> bool:
    """End the threads that libraries restart on demand, and return True if a fork would miss no other."""
    for library in openmp_libraries:  # a fork would wait forever for GNU OpenMP's threads
        with suppress(OSError, AttributeError):
            ctypes.CDLL(library).omp_pause_resource_all(OMP_PAUSE_HARD)
    if not (probe := os.fork()):  # OpenBLAS ends its threads before a fork
        os._exit(0)
    os.waitpid(probe, 0)
    monitors = sum(type(thread).__module__.startswith("tqdm") for thread in threading.enumerate())
    for _ in range(round(SETTLE_S / POLL_S)):
        with suppress(OSError):  # a thread has just ended
            names = [file.read_bytes() for file in Path("/proc/self/task").glob("*/comm")]
            if sum(not name.startswith(b"jemalloc") for name in names) <= 1 + monitors:
                return True
        time.sleep(POLL_S)
    return False


def _join_threads() -> None:
    """Shut down executors and wait for other threads, such as one that saves a model."""
    if threading.active_count() > 1:
        signal.signal(signal.SIGALRM, signal.default_int_handler)
        try:
            signal.alarm(THREADS_S)
            threading._shutdown()  # type: ignore[attr-defined]
            signal.alarm(0)
        except KeyboardInterrupt:
            print(
                Warn.RECOVERED.line(f"a thread was ended {THREADS_S} s after its trial. Join it, or make it a daemon"),
                file=sys.stderr,
            )


def _run_exit_handlers() -> None:
    """End as the interpreter would, so that process pools release their semaphores and files."""
    signal.signal(signal.SIGALRM, signal.SIG_DFL)
    signal.alarm(CLEANUP_S)
    atexit._run_exitfuncs()
    multiprocessing.util._exit_function()  # type: ignore[attr-defined]


def _end_descendants() -> None:
    with suppress(ChildProcessError):
        for _ in range(round(SETTLE_S / POLL_S)):
            if not os.waitpid(-1, os.WNOHANG)[0]:
                time.sleep(POLL_S)
        kill_descendants()


def _exit_with(code: int) -> NoReturn:
    if code < 0:
        faulthandler.disable()
        with suppress(OSError):  # SIGKILL has no handler
            signal.signal(-code, signal.SIG_DFL)
        signal.raise_signal(-code)
    os._exit(code)

"""Start-up of the fork server: a daemon in its own session, which signals sent to its parent's group do not reach."""

from __future__ import annotations

import ctypes
import gc
import importlib
import os
import shutil
import signal
import socket
import sys
import traceback
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path

from ripieno.cluster.forkserver.protocol import STREAMS
from ripieno.cluster.forkserver.server import serve
from ripieno.cluster.node_memory.process_tags import drop_tag

ARGUMENT_FIELDS = slice(45, 47)
"""arg_start and arg_end among the fields of /proc/self/stat that follow the process's name."""


def run_daemon(listener: int, folder: str, modules: Sequence[str]) -> None:
    """Exit this process, and call `run_server` in a child of it."""
    if os.fork():
        os._exit(0)
    os.setsid()
    run_server(listener, folder, modules)


def run_server(listener: int, folder: str, modules: Sequence[str]) -> None:
    """Import the modules, serve until idle and remove `folder`."""
    drop_tag()
    signal.signal(signal.SIGTERM, partial(_terminate, os.getpid(), folder))
    gc.disable()  # collections take a fifth of the import time, and free almost nothing
    for module in modules:
        try:
            importlib.import_module(module)
        except Exception:  # a child that needs the module raises again, with better context
            traceback.print_exc()
    sys.stdout.flush()
    sys.stderr.flush()
    _redirect_to_null(1, 2)  # a reader of the parent's pipe must not wait for this process
    gc.freeze()  # children's garbage collection then leaves these pages shared
    gc.enable()
    with socket.socket(fileno=listener) as server:
        serve(server)
    shutil.rmtree(folder, ignore_errors=True)


def _terminate(daemon: int, folder: str, *_: object) -> None:
    if os.getpid() == daemon:  # a new child has this handler for a moment
        shutil.rmtree(folder, ignore_errors=True)
    os._exit(128 + signal.SIGTERM)


def fork_daemon(name: str, listener: int, folder: Path, modules: Sequence[str], reset: Callable[[], None]) -> None:
    """Start the daemon as a copy of this process, without its files, working directory and command line."""
    sys.stdout.flush()
    sys.stderr.flush()
    gc.freeze()  # this process's garbage collection would copy the shared pages too
    if pid := os.fork():
        os.waitpid(pid, 0)
        return
    try:
        for descriptor in map(int, os.listdir("/proc/self/fd")):  # noqa: PTH208
            if descriptor >= STREAMS and descriptor != listener:
                os.closerange(descriptor, descriptor + 1)  # unlike os.close, tolerates listdir's closed descriptor
        _redirect_to_null(0)
        os.chdir("/")
        _set_command_line("forkserver", name)
        reset()
        run_daemon(listener, str(folder), modules)
    finally:
        os._exit(0)


def _redirect_to_null(*streams: int) -> None:
    devnull = os.open(os.devnull, os.O_RDWR)
    for stream in streams:
        os.dup2(devnull, stream)
    os.close(devnull)


def _set_command_line(*words: str) -> None:
    """Replace what `ps` shows and `pkill -f` matches. If the old command line is shorter, the end is kept."""
    start, end = map(int, Path("/proc/self/stat").read_bytes().rpartition(b")")[2].split()[ARGUMENT_FIELDS])
    size = end - start
    ctypes.memmove(start, "".join(f"{word}\0" for word in words).encode()[-size:].ljust(size, b"\0"), size)
    sys.argv[:] = words[:1]

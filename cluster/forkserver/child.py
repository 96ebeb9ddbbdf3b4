"""Setup of a forked child: it adopts the requester's streams, environment, working directory and umask."""

from __future__ import annotations

import ctypes
import os
import signal
import socket
import sys
import traceback
from collections.abc import Sequence
from contextlib import suppress
from typing import NoReturn

from ripieno.cluster.child_entry_points import call_entry, reopen_standard_streams
from ripieno.cluster.forkserver.protocol import Request, send_status

PR_SET_PDEATHSIG, PR_SET_NAME = 1, 15
LINE_BUFFERED = 1


def run_child(requester: socket.socket, size: int, streams: Sequence[int], *, outlives: bool) -> NoReturn:
    """Read the request, run it, and exit. Never returns."""
    status = 1
    try:
        os.setsid()
        if not outlives:
            ctypes.CDLL(None).prctl(PR_SET_PDEATHSIG, signal.SIGKILL)  # die with the fork server
        for number, descriptor in enumerate(streams):
            os.dup2(descriptor, number)
            os.close(descriptor)
        request = Request.from_bytes(_read(requester, size))
        ctypes.CDLL(None).prctl(PR_SET_NAME, request.name.encode())
        os.environ.clear()
        os.environ.update(request.environment)
        os.chdir(request.folder)
        os.umask(request.mask)
        own = os.getpriority(os.PRIO_PROCESS, 0)
        os.nice(max(0, request.niceness - own))
        reopen_standard_streams()
        libc = ctypes.CDLL(None)
        libc.setvbuf(ctypes.c_void_p.in_dll(libc, "stdout"), None, LINE_BUFFERED, 0)  # os._exit flushes no C stream
        status = _run_entry(request, requester)
    finally:
        with suppress(Exception):
            sys.stdout.flush()
            sys.stderr.flush()
        os._exit(status)


def _run_entry(request: Request, requester: socket.socket) -> int:
    """Run the entry point and return the exit status."""
    try:
        call_entry(request.entry, request.argument, request.path)
    except SystemExit as wish:
        if isinstance(wish.code, int | None):
            return wish.code or 0
        print(wish.code, file=sys.stderr)
        return 1
    except BaseException as error:
        traceback.print_exc()
        with suppress(OSError):
            send_status(requester, told=repr(error))
        return 1
    return 0


def _read(connection: socket.socket, size: int) -> bytes:
    body = b""
    while len(body) < size and (more := connection.recv(size - len(body))):
        body += more
    return body

"""The fork server's single-threaded loop, which forks children and monitors them and their requesters.

A child adopts its requester's streams, environment, working directory and umask.
"""

from __future__ import annotations

import ctypes
import os
import select
import signal
import socket
import sys
import traceback
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import NoReturn

from ripieno.cluster.child_process_entry_points import call_entry, reopen_standard_streams
from ripieno.cluster.forkserver.protocol import HEAD, STREAMS, Request, send_status
from ripieno.cluster.shared_memory_cleanup import reap_scratch

LINGER_S = 5.0
"""Idle time after which a fork server without connections exits."""

MEMORY = Path("/dev/shm")

HANG_UP = select.POLLRDHUP | select.POLLHUP | select.POLLERR

PR_SET_PDEATHSIG, PR_SET_NAME = 1, 15
LINE_BUFFERED = 1


@dataclass(frozen=True, slots=True)
class Forked:
    """A child, its requester's connection, and whether it outlives the requester."""

    pid: int
    requester: socket.socket
    outlives: bool


def serve(listener: socket.socket) -> None:
    """Serve requests until there has been no connection for LINGER_S.

    An idle connection keeps the server alive. A requester is notified when its child exits. If the requester
    disconnects, the child and its process group are killed, and their scratch folders in shared memory are removed.
    """
    poll = select.poll()
    poll.register(listener, select.POLLIN)
    connections: dict[int, socket.socket] = {}
    children: dict[int, Forked] = {}  # by pidfd
    while events := poll.poll(None if connections else LINGER_S * 1000):
        for number, event in events:
            if number == listener.fileno():
                connection, _ = listener.accept()
                connections[connection.fileno()] = connection
                poll.register(connection, select.POLLIN | HANG_UP)
            elif number in children:
                child = children.pop(number)
                poll.unregister(number)
                os.close(number)
                _report_exit(child)
                reap_scratch(MEMORY)
                if child.requester.fileno() in connections:
                    _close(poll, connections, child.requester.fileno())
            elif number in connections and event & HANG_UP:
                for child in children.values():
                    if child.requester is connections[number] and not child.outlives:
                        os.kill(child.pid, signal.SIGKILL)
                _close(poll, connections, number)
            elif number in connections:
                forked = _fork(listener, connections, [*children], connections[number])
                if forked is None:
                    _close(poll, connections, number)
                    continue
                process = os.pidfd_open(forked.pid)
                children[process] = forked
                poll.register(process, select.POLLIN)
                poll.modify(number, HANG_UP)  # the child reads the request body
    reap_scratch(MEMORY)  # a child's own children may have held a folder's lock a little longer


def _fork(
    listener: socket.socket, connections: dict[int, socket.socket], processes: list[int], requester: socket.socket
) -> Forked | None:
    """Fork a child, or return None if the request is malformed."""
    head, descriptors, _, _ = socket.recv_fds(requester, HEAD.size, STREAMS)
    if len(head) != HEAD.size or len(descriptors) != STREAMS:
        for descriptor in descriptors:
            os.close(descriptor)
        return None
    size, outlives = HEAD.unpack(head)
    pid = os.fork()
    if pid == 0:
        listener.close()
        for process in processes:
            os.close(process)
        for connection in connections.values():
            if connection is not requester:
                connection.close()
        run_child(requester, size, descriptors, outlives=outlives)
    for descriptor in descriptors:
        os.close(descriptor)
    with suppress(OSError):  # the requester is gone; the next poll reports that
        send_status(requester, pid=pid)
    return Forked(pid, requester, outlives)


def _report_exit(child: Forked) -> None:
    _, status = os.waitpid(child.pid, 0)
    with suppress(ProcessLookupError):
        os.killpg(child.pid, signal.SIGKILL)  # kill the child's remaining descendants
    with suppress(OSError):  # the requester is gone
        send_status(child.requester, status=os.waitstatus_to_exitcode(status))


def _close(poll: select.poll, connections: dict[int, socket.socket], number: int) -> None:
    poll.unregister(number)
    connections.pop(number).close()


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
        niceness = os.getpriority(os.PRIO_PROCESS, 0)
        os.nice(max(0, request.niceness - niceness))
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
    except SystemExit as exit_:
        if isinstance(exit_.code, int | None):
            return exit_.code or 0
        print(exit_.code, file=sys.stderr)
        return 1
    except BaseException as error:
        traceback.print_exc()
        with suppress(OSError):
            send_status(requester, told=repr(error))
        return 1
    return 0


def _read(connection: socket.socket, size: int) -> bytes:
    body = b""
    while len(body) < size and (chunk := connection.recv(size - len(body))):
        body += chunk
    return body

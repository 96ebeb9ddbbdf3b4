"""`python -I -S subprocess_reaper.py STATUS_FD OWNER_PID GRACE_S ARGUMENT...`

Runs a command and outlives its descendants.

The reaper is a Linux child subreaper, so a descendant that loses its parent becomes the reaper's child, whatever its
session. It runs as two nested processes: if either of them or the owner dies, a survivor kills everything below it.

SIGTERM asks for graceful termination, and SIGUSR1 for immediate termination. The first line written to STATUS_FD is 0
or the errno of starting the command. The second is the command's exit code, and 1 if it had to be killed or else 0.

This script imports only a few standard modules, because it starts once for every command.
"""

import ctypes
import os
import signal
import sys
import time

TYPE_CHECKING = False  # importing typing is slow
if TYPE_CHECKING:
    from collections.abc import Callable

PR_SET_CHILD_SUBREAPER = 36
POLL_S = 0.1
LEFTOVER_GRACE_S = 2.0
"""Longest grace period of the processes that remain when a command exits without being asked to."""

SIGNALS = {signal.SIGCHLD, signal.SIGTERM, signal.SIGUSR1}

SCHEDULER_VARIABLE = "RIPIENO_SCHEDULER_PID"
"""A process that warns of a preemption by sending SIGTERM to all processes. The owner then decides when to stop."""


def main() -> None:
    status, owner, grace_s, arguments = int(sys.argv[1]), int(sys.argv[2]), float(sys.argv[3]), sys.argv[4:]
    reap(status, owner, grace_s, lambda: _spawn(arguments))


def reap(status: int, owner: int, grace_s: float, spawn: Callable[[], int]) -> None:
    """Supervise the process whose ID `spawn` returns. This function returns in both of the reaper's processes."""
    os.set_inheritable(status, False)
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    signal.pthread_sigmask(signal.SIG_SETMASK, SIGNALS)
    outer = os.getpid()
    become_subreaper()
    if inner := os.fork():
        os.close(status)
        _forward_signals(inner, owner)
        kill_descendants()
        return
    os.setsid()  # a signal to the outer process's group must not end both
    become_subreaper()
    try:
        command = spawn()
    except OSError as error:
        os.write(status, b"%d\n" % (error.errno or 1))
        return
    try:
        os.write(status, b"0\n")
        code = _supervise(command, outer, grace_s)
    finally:
        kill_descendants()
    os.write(status, b"%d %d\n" % (-signal.SIGKILL if code is None else code, code is None))


def read_scheduler_pid() -> int:
    """Return the value of SCHEDULER_VARIABLE, or 0."""
    return int(os.environ.get(SCHEDULER_VARIABLE) or 0)


def _wait_for_signal() -> signal.struct_siginfo | None:
    received = signal.sigtimedwait(SIGNALS, POLL_S)
    if received is None or received.si_signo != signal.SIGTERM or not received.si_pid:
        return received
    return None if received.si_pid == read_scheduler_pid() else received


def _spawn(arguments: list[str]) -> int:
    """Start a command in a new session, which `posix_spawn` cannot do on conda's Python. Raises OSError."""
    reader, writer = os.pipe()  # exec closes both
    if not (command := os.fork()):
        try:
            os.setsid()
            for number in (signal.SIGPIPE, signal.SIGXFSZ, signal.SIGINT, signal.SIGTERM):
                signal.signal(number, signal.SIG_DFL)
            signal.pthread_sigmask(signal.SIG_SETMASK, ())
            os.execvp(arguments[0], arguments)
        except OSError as error:
            os.write(writer, b"%d" % (error.errno or 1))
        finally:
            os._exit(127)
    os.close(writer)
    failure = os.read(reader, 16)
    os.close(reader)
    if failure:
        raise OSError(int(failure), os.strerror(int(failure)))
    return command


def become_subreaper() -> None:
    if ctypes.CDLL(None, use_errno=True).prctl(PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0):
        raise OSError(ctypes.get_errno(), "prctl(PR_SET_CHILD_SUBREAPER) failed")


def _forward_signals(inner: int, owner: int) -> None:
    """Forward termination requests to the inner reaper, until it or the owner has ended."""
    while os.getppid() == owner and not os.waitpid(inner, os.WNOHANG)[0]:
        received = _wait_for_signal()
        if received is not None and received.si_signo != signal.SIGCHLD:
            os.kill(inner, received.si_signo)


def _supervise(command: int, outer: int, grace_s: float) -> int | None:
    """Wait until no descendant is left or the grace period is over. Return the command's exit code, if it exited.

    Only the reaper's own children get SIGTERM, so a process can save a checkpoint while its data loader workers live.
    If a wrapper such as a shell exits instead, its children become the reaper's and get SIGTERM in turn.
    """
    code, deadline_s, terminated = None, None, set[int]()
    while os.getppid() == outer:
        try:
            while (ended := os.waitpid(-1, os.WNOHANG))[0]:
                terminated.discard(ended[0])
                if ended[0] == command and code is None:
                    code = os.waitstatus_to_exitcode(ended[1])
        except ChildProcessError:
            break
        if code is not None and deadline_s is None:
            deadline_s = time.monotonic() + min(grace_s, LEFTOVER_GRACE_S)
        if deadline_s is not None:
            if time.monotonic() >= deadline_s:
                break
            for child in _list_children() - terminated:
                os.kill(child, signal.SIGTERM)
                terminated.add(child)
        received = _wait_for_signal()
        if received is not None and received.si_signo == signal.SIGUSR1:
            break
        if received is not None and received.si_signo == signal.SIGTERM and deadline_s is None:
            deadline_s = time.monotonic() + grace_s
    return code


def kill_descendants() -> None:
    """Kill children until none is left. The children of each one that dies are adopted and killed next."""
    while True:
        try:
            while os.waitpid(-1, os.WNOHANG)[0]:
                pass
        except ChildProcessError:
            return
        for child in _list_children():  # not yet reaped, so neither its ID nor its group's can have been reused
            group = os.getpgid(child)
            os.kill(child if group == os.getpgrp() else -group, signal.SIGKILL)
        signal.sigtimedwait({signal.SIGCHLD}, POLL_S)


def _list_children() -> set[int]:
    children, own_pid = set(), os.getpid()
    for name in filter(str.isdigit, os.listdir("/proc")):  # noqa: PTH208 - importing pathlib is slow
        try:
            with open(f"/proc/{name}/stat", "rb") as stat:  # noqa: PTH123
                if int(stat.read().rpartition(b")")[2].split()[1]) == own_pid:
                    children.add(int(name))
        except OSError, IndexError:
            continue  # the process has ended
    return children


if __name__ == "__main__":
    try:
        main()
    except BrokenPipeError:  # the owner has died
        sys.exit(1)

"""Signal handlers and descriptors in processes forked by user code."""

from __future__ import annotations

import os
import signal
from collections.abc import Callable
from pathlib import Path

from ripieno.cluster.fork_hooks import cancel_close_on_fork, close_on_fork
from ripieno.orchestrator.cli.interrupt_handling import Interrupts
from ripieno.orchestrator.engine.journal.lock import JournalLock


def in_a_fork(check: Callable[[], bool]) -> bool:
    """The answer of a forked process."""
    pid = os.fork()
    if pid == 0:
        os._exit(0 if check() else 1)
    _, status = os.waitpid(pid, 0)
    return os.waitstatus_to_exitcode(status) == 0


def is_open(descriptor: int, file: os.stat_result) -> bool:
    """Return whether the descriptor is still this file; a fork may have reused its number."""
    try:
        return os.path.samestat(os.fstat(descriptor), file)
    except OSError:
        return False


def test_a_forked_child_can_be_terminated_although_its_parent_handles_the_signal() -> None:
    with Interrupts() as stop:
        pid = os.fork()
        if pid == 0:
            signal.pause()
            os._exit(0)
        os.kill(pid, signal.SIGTERM)
        _, status = os.waitpid(pid, 0)
        assert os.waitstatus_to_exitcode(status) == -signal.SIGTERM
        assert in_a_fork(lambda: signal.getsignal(signal.SIGINT) is signal.default_int_handler)
        assert not stop()
        assert signal.getsignal(signal.SIGTERM) == stop._handle_stop_signal


def test_the_users_own_signal_handlers_are_kept() -> None:
    def own(*_: object) -> None: ...

    before = signal.signal(signal.SIGTERM, own)
    try:
        assert in_a_fork(lambda: signal.getsignal(signal.SIGTERM) is own)
    finally:
        signal.signal(signal.SIGTERM, before)


def test_private_files_are_closed_in_forks_and_nowhere_else() -> None:
    private, shared = os.pipe()
    files = os.fstat(private), os.fstat(shared)
    close_on_fork(private)
    assert in_a_fork(lambda: not is_open(private, files[0]) and is_open(shared, files[1]))
    assert is_open(private, files[0])
    cancel_close_on_fork(private)
    assert in_a_fork(lambda: is_open(private, files[0]))
    os.close(private)
    os.close(shared)


def test_a_file_that_reuses_a_private_descriptor_stays_open_in_forks() -> None:
    private, other = os.open("/dev/null", os.O_RDONLY), os.open("/dev/zero", os.O_RDONLY)
    close_on_fork(private)
    file = os.fstat(other)
    os.dup2(other, private)  # the private descriptor was closed silently and its number reused
    assert in_a_fork(lambda: is_open(private, file))
    os.close(private)
    os.close(other)


def test_a_fork_does_not_hold_the_lock_of_a_journal_beyond_its_parent(tmp_path: Path) -> None:
    lock = JournalLock(tmp_path)
    reader, writer = os.pipe()
    read_end, write_end = os.pipe()
    pid = os.fork()
    if pid == 0:
        os.close(writer)
        os.write(write_end, b".")
        os.read(reader, 1)  # wait for permission to exit
        os._exit(0)
    os.read(read_end, 1)
    os.close(lock._descriptor)  # as a process exit does, without the lock's knowledge
    cancel_close_on_fork(lock._descriptor)
    try:
        JournalLock(tmp_path).release()
    finally:
        os.close(writer)
        os.waitpid(pid, 0)
        for descriptor in (reader, read_end, write_end):
            os.close(descriptor)

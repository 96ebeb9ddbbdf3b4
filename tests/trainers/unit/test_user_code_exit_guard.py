"""User code cannot exit the process or return into it from a fork."""

from __future__ import annotations

import os
import signal
import sys
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import pytest

from ripieno.orchestrator.cli.interrupt_handling import end_command
from ripieno.trainers.user_code_exit_guard import ProcessExit, intercept_exits, is_shutdown_request


class Panic(BaseException):
    """An exception as native code raises it."""


@pytest.mark.parametrize("raised", ["SystemExit(3)", "SystemExit", "KeyboardInterrupt", "Panic('oops')"])
def test_exceptions_in_user_code_do_not_exit_the_process(raised: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(signal, "getsignal", lambda _: end_command)
    with pytest.raises(BaseException) as caught:  # noqa: PT011
        exec(f"raise {raised}", {"Panic": Panic, "__name__": "task"})
    assert not is_shutdown_request(caught.value)


def test_an_exception_from_a_signal_handler_is_a_shutdown_request() -> None:
    before = signal.signal(signal.SIGINT, end_command)
    try:
        with pytest.raises(KeyboardInterrupt) as interrupted:
            signal.raise_signal(signal.SIGINT)
        assert is_shutdown_request(interrupted.value)
    finally:
        signal.signal(signal.SIGINT, before)


def test_ctrl_c_under_pythons_default_handler_counts_as_a_shutdown_request() -> None:
    raised = KeyboardInterrupt()
    before = signal.getsignal(signal.SIGINT)
    try:
        signal.signal(signal.SIGINT, signal.default_int_handler)
        assert is_shutdown_request(raised)
        signal.signal(signal.SIGINT, signal.SIG_IGN)
        assert not is_shutdown_request(raised)
    finally:
        signal.signal(signal.SIGINT, before)


def test_os_exit_raises_in_this_process_and_exits_a_forked_child() -> None:
    end = os._exit
    with intercept_exits():
        with pytest.raises(ProcessExit, match=r"os\._exit\(3\) was called") as caught:
            os._exit(3)
        pid = os.fork()
        if pid == 0:
            os._exit(4)
        _, status = os.waitpid(pid, 0)
    assert os.waitstatus_to_exitcode(status) == 4
    assert os._exit is end
    assert not is_shutdown_request(caught.value)


@pytest.mark.parametrize("main_enters_first", [True, False])
@pytest.mark.parametrize("main_leaves_first", [True, False])
def test_blocks_of_two_threads_may_overlap(monkeypatch, main_enters_first, main_leaves_first):
    """A late worker computes in one thread while another applies the step that skipped it."""
    exits = []
    monkeypatch.setattr(os, "_exit", exits.append)
    ours, theirs = ExitStack(), ExitStack()
    with ThreadPoolExecutor(1) as thread:
        if main_enters_first:
            ours.enter_context(intercept_exits())
        thread.submit(theirs.enter_context, intercept_exits()).result()
        if not main_enters_first:
            ours.enter_context(intercept_exits())
        if not main_leaves_first:
            thread.submit(theirs.close).result()
        with ours, pytest.raises(ProcessExit):
            os._exit(3)
        thread.submit(theirs.close).result()
    os._exit(4)
    assert exits == [4]


def returns() -> None: ...


def exits() -> None:
    sys.exit(3)


def raises() -> None:
    raise ValueError


@pytest.mark.parametrize(("ending", "status"), [(returns, 0), (exits, 3), (raises, 1)])
def test_a_forked_child_that_returns_from_user_code_exits(ending: Callable[[], None], status: int) -> None:
    with intercept_exits():
        pid = os.fork()
        if pid == 0:
            ending()
    assert pid  # or the test session would be duplicated
    _, ended = os.waitpid(pid, 0)
    assert os.waitstatus_to_exitcode(ended) == status

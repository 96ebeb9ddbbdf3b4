"""Signals sent to a foreground run in a real process."""

from __future__ import annotations

import ctypes
import json
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from ripieno.orchestrator.cli.interrupt_handling import Interrupts

pytestmark = pytest.mark.slow

RUN = """
import os, sys, time
from pathlib import Path
from ripieno.orchestrator.cli.foreground_run import run_in_foreground as in_foreground
from ripieno.orchestrator.records.summary.run_outcome_types import Outcome
from tests.support.recorded_events import make_spec, record_event_batches

spec = make_spec(quorum="full")

def go(views, stop):
    for batch, actions in record_event_batches(spec):
        views[0].observe(batch, actions)
    print("ready", file=sys.stderr, flush=True)
    print("from python")
    os.write(1, b"from native code\\n")
    while WAIT and not stop():
        time.sleep(0.01)
    time.sleep(HOLD)
    outcome = "interrupted" if stop() else "done"
    return Outcome("r-1", Path("runs/r-1"), outcome, {"test_accuracy": 0.9}, 25, 1.0, "epochs", 2.0, 1.0)

outcome = in_foreground(spec, go, show=SHOW)
sys.exit({"done": 0, "interrupted": 130}[outcome.outcome])
"""


@contextmanager
def start_run(*, wait: bool, show: str = "people", hold_s: float = 0.0) -> Iterator[subprocess.Popen[str]]:
    """Start a process in the middle of a run. With `wait`, it runs until asked to stop and then for `hold_s` more."""
    program = RUN.replace("WAIT", str(wait)).replace("SHOW", repr(show)).replace("HOLD", str(hold_s))
    pipe = subprocess.PIPE
    process = subprocess.Popen([sys.executable, "-c", program], stdout=pipe, stderr=pipe, text=True)
    try:
        assert process.stderr is not None
        while "ready" not in (line := process.stderr.readline()):
            assert line, "the run ended before its first step"
        yield process
    finally:
        process.kill()
        process.wait()


def finish(process: subprocess.Popen[str]) -> tuple[str, str]:
    """Wait for the process to end, and return its remaining stdout and stderr."""
    assert process.stdout is not None
    assert process.stderr is not None
    printed = process.stdout.read(), process.stderr.read()
    process.wait(timeout=30)
    return printed


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_the_first_signal_stops_the_run_gracefully(number: signal.Signals) -> None:
    with start_run(wait=True) as process:
        process.send_signal(number)
        out, err = finish(process)
    assert process.returncode == 130
    assert "stopping" in err
    assert "ripieno resume r-1" in out


def test_the_second_signal_exits_immediately() -> None:
    with start_run(wait=True, hold_s=600) as process:
        process.send_signal(signal.SIGTERM)
        assert process.stderr is not None
        assert "stopping" in process.stderr.readline()
        process.send_signal(signal.SIGINT)
        _, err = finish(process)
    assert process.returncode == 130
    assert "exited immediately" in err


def test_json_is_the_only_standard_output() -> None:
    with start_run(wait=False, show="json") as process:
        out, err = finish(process)
    events = [json.loads(line) for line in out.splitlines()]
    assert process.returncode == 0
    assert {event["event"] for event in events} == {"decided", "recorded", "ended"}
    assert events[-1] | {"event": "ended", "run": "r-1", "outcome": "done", "folder": "runs/r-1"} == events[-1]
    assert "from python" in err
    assert "from native code" in err


def test_redirected_output_has_metric_lines_followed_by_the_report() -> None:
    with start_run(wait=False) as process:
        out, _ = finish(process)
    assert "1 of 1 epoch · smoothed loss" in out
    assert out.index("1 of 1 epoch") < out.index("done  r-1  1 epoch · 25 rounds · 2.0 s")


def test_a_stop_listener_is_called_once_even_if_registered_late() -> None:
    messages: list[str] = []
    with Interrupts() as stop:
        stop.notify(lambda: messages.append("early"))
        assert not stop()
        signal.raise_signal(signal.SIGTERM)
        assert stop()
        stop.notify(lambda: messages.append("late"))
    assert messages == ["early", "late"]


def test_signal_handlers_are_restored_afterwards() -> None:
    before = signal.getsignal(signal.SIGINT)
    with Interrupts():
        assert signal.getsignal(signal.SIGINT) is not before
    assert signal.getsignal(signal.SIGINT) is before


def test_two_signals_during_one_native_call_count_as_two(monkeypatch: pytest.MonkeyPatch) -> None:
    ended: list[int] = []
    send = ctypes.CDLL(None).kill
    with Interrupts() as stop:
        monkeypatch.setattr(os, "_exit", ended.append)
        list(map(send, [os.getpid()] * 2, [signal.SIGTERM] * 2))
        assert stop()
    assert ended == [130]


def test_one_signal_counts_once_and_handlers_are_restored() -> None:
    before = signal.getsignal(signal.SIGTERM)
    with Interrupts() as stop:
        signal.raise_signal(signal.SIGTERM)
        assert stop()
    assert signal.getsignal(signal.SIGTERM) == before
    assert signal.set_wakeup_fd(-1) == -1

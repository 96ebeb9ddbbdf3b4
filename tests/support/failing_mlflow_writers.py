"""Tracker writers that simulate MLflow failures, as the engine sees them on their pipe."""

from __future__ import annotations

import sys
from collections.abc import Collection, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

import pytest

from ripieno.orchestrator.tracking import Destination, FinalRecord, Tracker
from tests.support.faults import Fault
from tests.support.tracked_runs import started

WRITER_SCRIPTS = {
    Fault.MLFLOW_ABSENT: "exit 1",
    Fault.MLFLOW_HANGING: "exec sleep 600",
    Fault.MLFLOW_FAILING: "exec cat <&$3",
    Fault.MLFLOW_SLOW: 'while sleep 0.01 && [ -n "$(head -c 64 <&$3)" ]; do :; done',
    Fault.MLFLOW_BACK: "sleep 0.05; exec cat <&$3",
}
"""A shell command that acts as the writer, by fault. $3 is the descriptor of its pipe."""


@contextmanager
def start_failing_trackers(faults: Collection[Fault], folder: Path) -> Iterator[Sequence[Tracker]]:
    """Yield a tracker for each fault. On exit, each must have reported an incomplete record and ended its process."""
    trackers = [_tracker(WRITER_SCRIPTS[fault], folder) for fault in faults]
    yield trackers
    for tracker in trackers:
        report = tracker.finish(FinalRecord("done"), timeout_s=0.02)
        assert not report.complete
        assert "ripieno track sync" in report.message


def _tracker(script: str, folder: Path) -> Tracker:
    stand_in = folder / "python"
    stand_in.write_text(f"#!/bin/sh\n{script}\n")
    stand_in.chmod(0o755)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(sys, "executable", str(stand_in))
        return Tracker.start(started(), folder, Destination("http://127.0.0.1:1", "chaos"))

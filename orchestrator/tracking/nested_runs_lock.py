"""The lock that lets one writer at a time create a run's nested runs. MLflow has no unique keys for them."""

from __future__ import annotations

import fcntl
import os
import time
from contextlib import suppress
from pathlib import Path

from ripieno.orchestrator.tracking.mlflow_writer_connection import LINGER_S, OVERDUE_S

FILE = "mlflow-nested.lock"
POLL_S = 0.1


class NestedRunsBusy(Exception):
    """Another writer has the lock: that of a running engine, or of `track sync`."""

    def __str__(self) -> str:
        return "another process is logging this run's nested runs"


def lock_nested_runs(folder: Path) -> None:
    """Take the lock until this process exits. Wait for the writer of a killed engine, or raise NestedRunsBusy."""
    descriptor = os.open(folder / FILE, os.O_WRONLY | os.O_CREAT, 0o600)
    deadline_s = time.monotonic() + LINGER_S + OVERDUE_S
    while time.monotonic() < deadline_s:
        with suppress(BlockingIOError, PermissionError):
            fcntl.lockf(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
            return
        time.sleep(POLL_S)
    os.close(descriptor)
    raise NestedRunsBusy

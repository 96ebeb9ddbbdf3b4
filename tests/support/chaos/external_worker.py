"""A worker process that no engine launched. It leaves gracefully on SIGTERM."""

from __future__ import annotations

import signal
import sys
from types import FrameType

from ripieno.orchestrator.runtime.workers.worker_main_loop import serve


def work(settings: str) -> None:
    """Run a worker; see `orchestrator.runtime.workers.worker_main_loop`."""
    signal.signal(signal.SIGTERM, _leave)
    serve(settings)


def _leave(number: int, frame: FrameType | None) -> None:
    sys.exit()

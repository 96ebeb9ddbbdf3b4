"""Ending an engine that takes the memory of the controller's host, before the kernel or Ray ends everything there."""

from __future__ import annotations

import os
import time
from contextlib import suppress
from pathlib import Path
from threading import Thread

import psutil

from ripieno.cluster.node_memory.member_processes import is_running
from ripieno.cluster.node_memory.process_tags import is_tag, read_tag
from ripieno.cluster.node_memory.shortage_rules import parse_threshold
from ripieno.cluster.node_memory.watch import MemoryWatch, Watched
from ripieno.orchestrator.engine.storage.safe_file_writes import write_durably

RESERVED_BYTES = 1 << 30
"""The memory within which an engine is never ended. As a Ray job it reserves this, which makes Ray spread engines."""

POLL_S = 0.5
ADVICE = (
    "It imports the task and runs the callbacks, so keep large objects out of both. Otherwise give the controller more "
    "memory, or start it with --engines-on-ray"
)


class EngineMemoryWatch:
    """Puts this host's engines under the rules for workers: in a shortage, the one with the largest excess ends."""

    def __init__(self) -> None:
        self._watch = MemoryWatch(lambda: parse_threshold({}, os.environ), lambda: 0)
        self._engines: set[psutil.Process] = set()

    def add(self, engine: psutil.Process, refusal: Path) -> None:
        """Watch an engine and its MLflow writer until it exits. Does not block, and is safe to repeat.

        Args:
            refusal: The file that gets the reason if the engine is ended.
        """
        if engine not in self._engines and is_tag(tag := read_tag(engine.pid)):
            self._engines.add(engine)
            Thread(target=self._cover, args=(engine, tag, refusal), name="engine memory", daemon=True).start()

    def _cover(self, engine: psutil.Process, tag: int, refusal: Path) -> None:
        def report(reason: str) -> None:
            with suppress(OSError):  # the engine then counts as dead for an unknown cause
                write_durably(refusal, [f"the run's main process {reason}".encode()])

        with self._watch.cover(Watched(tag, engine.pid, str(tag), RESERVED_BYTES, report, ADVICE)):
            while engine.is_running() and is_running(engine.pid):
                time.sleep(POLL_S)
        self._engines.discard(engine)


ENGINE_MEMORY = EngineMemoryWatch()
"""One for the process, since it outlasts a controller's loss of the leadership."""

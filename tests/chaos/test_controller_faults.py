"""Seeded faults of everything that a controller depends on. `make soak` uses more seeds."""

from __future__ import annotations

import os
from collections.abc import Iterator
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

from ripieno.orchestrator.controller.run_queue import Queue
from tests.support.controller_chaos import ClusterSimulation

SOAK = os.environ.get("SOAK", "")
SCHEDULES = 200 if SOAK else 10
FIRST = int(SOAK or "0") % 1_000_000 * SCHEDULES


@pytest.fixture(scope="module")
def queue() -> Iterator[Queue]:
    """A queue on a RAM disk, if there is one."""
    memory = Path("/dev/shm")
    with TemporaryDirectory(dir=memory if memory.is_dir() else None) as folder:
        yield Queue(Path(folder))


@pytest.mark.parametrize("seed", range(FIRST, FIRST + SCHEDULES))
def test_every_run_ends_once_with_its_engines_outcome_despite_controller_faults(queue: Queue, seed: int) -> None:
    ClusterSimulation(queue, seed).survive()

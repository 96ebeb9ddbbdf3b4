"""Twenty seeded fault schedules on the virtual pool. `make soak` and `python -m tests.chaos` run other seeds."""

from __future__ import annotations

import os
from collections import Counter
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

from tests.support.faults import Fault
from tests.support.virtual_chaos import draw_schedule, run_schedule

SOAK = os.environ.get("SOAK", "")
SCHEDULES = 100 if SOAK else 20
FIRST = int(SOAK) % 1_000_000 * SCHEDULES if SOAK else 28
SEEDS = range(FIRST, FIRST + SCHEDULES)


@pytest.mark.parametrize("seed", SEEDS)
def test_faults_do_not_change_the_outcome_of_a_run(seed: int) -> None:
    memory = Path("/dev/shm")
    with TemporaryDirectory(dir=memory if memory.is_dir() else None) as folder:
        run_schedule(draw_schedule(seed), Path(folder))


def test_every_fault_is_drawn_repeatedly() -> None:
    assert SOAK or {fault for seed in SEEDS for fault in draw_schedule(seed).faults} == set(Fault)
    injected = Counter(fault for seed in range(60) for fault in draw_schedule(seed).faults)
    assert injected.keys() == set(Fault)
    assert min(injected.values()) >= 3, injected

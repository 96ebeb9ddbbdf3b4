"""Twenty seeded runs of chaos on the virtual pool, others by `make soak`; by hand: python -m tests.chaos FIRST LAST."""

from __future__ import annotations

import os
from collections import Counter
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

from tests.support.faults import Fault
from tests.support.virtual_chaos import schedule_of, survive

SOAK = os.environ.get("SOAK", "")
SCHEDULES = 100 if SOAK else 20
FIRST = int(SOAK) % 1_000_000 * SCHEDULES if SOAK else 28
SEEDS = range(FIRST, FIRST + SCHEDULES)


@pytest.mark.parametrize("seed", SEEDS)
def test_a_run_comes_to_what_it_would_have_been_whatever_strikes_it(seed: int) -> None:
    memory = Path("/dev/shm")
    with TemporaryDirectory(dir=memory if memory.is_dir() else None) as folder:
        survive(schedule_of(seed), Path(folder))


def test_every_fault_is_drawn_again_and_again() -> None:
    assert SOAK or {fault for seed in SEEDS for fault in schedule_of(seed).struck} == set(Fault)
    struck = Counter(fault for seed in range(60) for fault in schedule_of(seed).struck)
    assert struck.keys() == set(Fault)
    assert min(struck.values()) >= 3, struck

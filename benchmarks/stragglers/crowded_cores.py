"""Busy processes that leave a rank a quarter of its core: always, in turns with the other rank, or never."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from typing import NamedTuple

from benchmarks.stragglers.timed_runs import share_core

RANKS = 2
SLOW_RANK = 1
BUSY_PROCESSES = 3


class Crowding(NamedTuple):
    """A setting of the benchmark.

    Attributes:
        window_s: The measured time. It has a whole number of periods, so every run sees equally many changes.
        period_s: The time after which the other rank is the slow one, or 0 if that never changes.
    """

    name: str
    window_s: float
    period_s: float = 0.0
    has_slow_rank: bool = True


FIXED = Crowding("one slow rank", 6.0)
MOVING = tuple(Crowding(f"changes every {period_s} s", max(period_s, 8), period_s) for period_s in (2, 4, 30))
EQUAL = Crowding("equal ranks", 6.0, has_slow_rank=False)


@contextmanager
def crowd_core(rank: int, crowding: Crowding) -> Iterator[None]:
    """Run this rank's busy processes. As its children, they share its core and scheduling group."""
    is_crowded = crowding.has_slow_rank and (crowding.period_s > 0 or rank == SLOW_RANK)
    with ExitStack() as stack:
        for _ in range(BUSY_PROCESSES if is_crowded else 0):
            stack.enter_context(share_core(crowding.period_s, turn=rank))
        yield

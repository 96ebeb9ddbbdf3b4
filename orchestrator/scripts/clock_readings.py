"""The readings of a clock that a script keeps, and which must not count the time between a stop and the resumption."""

from __future__ import annotations

import time
from typing import Any, NamedTuple

import psutil

WALL_S = 30 * 86400.0
"""A number this close to the Unix time is taken to be a reading of it."""

_own_start_s: list[float] = []  # this process's earliest reading of the monotonic clock


class Clocks(NamedTuple):
    """One moment of one process. `time.perf_counter` is the monotonic clock too."""

    wall_s: float
    monotonic_s: float
    start_s: float

    def is_wall(self, value: Any) -> bool:
        return type(value) is float and abs(value - self.wall_s) < WALL_S

    def may_be_monotonic(self, value: Any) -> bool:
        """A loss can lie in this range by chance, so a caller needs a second value that does too."""
        return type(value) is float and self.start_s <= value <= self.monotonic_s


def read_clocks() -> Clocks:
    if not _own_start_s:
        age_s = time.time() - psutil.Process().create_time()
        _own_start_s.append(time.monotonic() - age_s - 1.0)
    return Clocks(time.time(), time.monotonic(), _own_start_s[0])


def move_readings(saved: Any, own: Any, then: Clocks) -> Any:
    """Return a saved value whose readings of a clock are as old as they were at the save.

    Args:
        own: The same variable's value in this start.
        then: The moment of the save.
    """
    if type(saved) is dict and type(own) is dict:
        return {key: move_readings(item, own[key], then) if key in own else item for key, item in saved.items()}
    now = read_clocks()
    if then.is_wall(saved):
        is_read_again = type(own) is float and saved <= then.wall_s < own
        return (own if is_read_again else now.wall_s) - (then.wall_s - saved)
    if then.may_be_monotonic(saved) and now.may_be_monotonic(own) and own != saved:
        moved = own - (then.monotonic_s - saved)
        _own_start_s[0] = min(now.start_s, moved)
        return moved
    return saved

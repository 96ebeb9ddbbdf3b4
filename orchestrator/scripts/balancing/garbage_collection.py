"""Full garbage collections in the same step on all ranks, so that their pauses overlap."""

from __future__ import annotations

import gc
from collections.abc import Iterator
from contextlib import contextmanager
from time import monotonic

RARELY = 1001  # Python's is 10. It is finite in case a script keeps an unfinished epoch.
MIN_INTERVAL_S = 30.0
MAX_TIME_SHARE = 0.005


class Collector:
    """Takes over the collections of the oldest generation. Those of young objects are short, and stay automatic."""

    def __init__(self) -> None:
        self._due_s = monotonic() + MIN_INTERVAL_S
        self._threshold = RARELY

    @contextmanager
    def take_over(self) -> Iterator[None]:
        thresholds = gc.get_threshold()
        if thresholds[2] >= RARELY:  # another loop or the script has done so
            yield
            return
        self._threshold = thresholds[2]
        gc.set_threshold(*thresholds[:2], RARELY)
        try:
            yield
        finally:
            gc.set_threshold(*gc.get_threshold()[:2], thresholds[2])
            self._threshold = RARELY

    @property
    def is_due(self) -> bool:
        return gc.isenabled() and gc.get_count()[2] > self._threshold and monotonic() >= self._due_s

    def collect(self) -> None:
        start_s = monotonic()
        gc.collect()
        self._due_s = monotonic() + max(MIN_INTERVAL_S, (monotonic() - start_s) / MAX_TIME_SHARE)

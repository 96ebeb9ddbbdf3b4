"""Prediction of a run's throughput at other worker counts from its measured throughput."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

import numpy as np


@dataclass(slots=True)
class ThroughputMeter:
    """Measures progress per second for each worker count, over the latest period with that count.

    Attributes:
        min_duration_s: Minimum duration of a measurement.
        rates: Progress per second by worker count.
    """

    min_duration_s: float = 5.0
    rates: dict[int, float] = field(default_factory=dict)
    _since: tuple[float, float, int] | None = None  # time, progress and workers at the start of the period

    def add(self, now_s: float, done: float, workers: int) -> None:
        """Record the total progress `done`, which decreases only if the run restarts."""
        # a resumed run first jumps to its earlier progress
        is_first = self._since is None or not self._since[1] or done < self._since[1]
        if self._since is None or is_first or self._since[2] != workers or not workers:
            self._since = now_s, done, workers
            return
        lasted_s, progress = now_s - self._since[0], done - self._since[1]
        if lasted_s >= self.min_duration_s and progress > 0:
            self.rates[workers] = progress / lasted_s


def add_expected_rate(rates: Mapping[int, float], workers: int, doubled_speed: float) -> Mapping[int, float]:
    """Add the run's own estimate for twice the workers, unless that size was measured or `doubled_speed` is 0."""
    expected = {2 * workers: rates[workers] * doubled_speed} if doubled_speed and workers in rates else {}
    return {**expected, **rates}


def predict_speeds(rates: Mapping[int, float], workers: Sequence[int]) -> Sequence[float]:
    """Predict progress per second for each worker count; () if nothing was measured.

    Fits 1 / rate = a / workers + c with a, c >= 0 (Amdahl 1967, AFIPS) by least relative error. With a single
    measurement c is 0, so that more workers get tried.
    """
    if not rates:
        return ()
    shares = 1 / np.array(list(rates), dtype=float)
    times_s = 1 / np.array(list(rates.values()))
    a, c = _fit_amdahl(shares / times_s, 1 / times_s)
    return [float(1 / (a / count + c)) for count in workers]


def _fit_amdahl(shared: np.ndarray, single_speed: np.ndarray) -> tuple[float, float]:
    """Solve a·shared + c·alone = 1 by non-negative least squares."""
    if len(shared) > 1:
        (a, c), *_ = np.linalg.lstsq(np.stack([shared, single_speed], axis=1), np.ones(len(shared)))
        if a >= 0 and c >= 0:
            return float(a), float(c)
        if a < 0:
            return 0.0, float(single_speed.sum() / (single_speed @ single_speed))
    return float(shared.sum() / (shared @ shared)), 0.0

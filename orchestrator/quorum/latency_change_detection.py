"""Change-point detection in round trips, which become misleading once a worker slows down or speeds up."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
from numpy.typing import NDArray

Z = 4.5
"""Threshold of a change, in standard deviations; see `count_since_change`."""

MIN_BEFORE = 3
MIN_DEVIATION = 0.1
PASSES = 3
PRIOR = 5.0
NEGLIGIBLE = 1e-9


def count_since_change(durations_s: Sequence[NDArray[np.float64]]) -> NDArray[np.int64]:
    """Return the number of each worker's durations since its last change point, shape [workers].

    Each worker's log durations are split in two, with at least three in the older part. The split with the largest z =
    |difference of means|·√(j(N - j)/N)/σ is a change if z > 4.5, and the newer part is examined again, three passes in
    all. σ is estimated from successive differences, which a single jump barely affects, and shrunk toward the pooled
    value with a weight of five samples. It is at least 0.1, so a 10% shift is no change. One duration suffices to
    detect a change when the variance is low; several are needed when it is high.

    Args:
        durations_s: Each worker's non-negative durations, oldest first; may be empty.

    Invariant: the count is at least 1 for a worker with any duration, and does not depend on the time unit.
    Cost: O(workers · longest): 0.2 ms for 16 workers with 40 each, 2 ms for 256.
    Source: ours; binary segmentation (Scott and Knott 1974), with von Neumann's estimate of σ.
    """
    count = np.array([len(series) for series in durations_s], dtype=np.int64)
    longest = max((float(series.max()) for series in durations_s if len(series)), default=0.0)
    if longest <= 0 or count.max() <= MIN_BEFORE:
        return count
    width = int(count.max())
    logs = np.zeros((len(count), width))  # newest first
    for row, series in zip(logs, durations_s, strict=True):
        row[: len(series)] = np.log(np.maximum(series[::-1] / longest, NEGLIGIBLE))
    deviation = _estimate_deviation(logs, count)
    sums = np.cumsum(logs, axis=1)
    newer = np.arange(1, width + 1)
    for _ in range(PASSES):
        n = count[:, None]
        older = n - newer
        total = np.take_along_axis(sums, np.maximum(n - 1, 0), axis=1)
        possible = older >= MIN_BEFORE
        difference = sums / newer - (total - sums) / np.where(possible, older, 1)
        z = np.where(possible, np.abs(difference) * np.sqrt(newer * np.where(possible, older, 0) / np.maximum(n, 1)), 0)
        best = z.argmax(axis=1)
        changed = z[np.arange(len(z)), best] > Z * deviation
        if not changed.any():
            break
        count = np.where(changed, best + 1, count)
    return count


def _estimate_deviation(logs: NDArray[np.float64], count: NDArray[np.int64]) -> NDArray[np.float64]:
    """Estimate σ for each worker."""
    pairs = np.arange(1, logs.shape[1]) < count[:, None]
    squares = np.where(pairs, np.diff(logs, axis=1) ** 2 / 2, 0.0).sum(axis=1)
    number = pairs.sum(axis=1)
    pooled = squares.sum() / max(number.sum(), 1)
    variance: NDArray[np.float64] = (squares + PRIOR * pooled) / (number + PRIOR)
    return np.maximum(np.sqrt(variance), MIN_DEVIATION)

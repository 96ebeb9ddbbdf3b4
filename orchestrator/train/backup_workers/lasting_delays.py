"""The number of workers that are slow right now, if delays last from one gradient to the next.

Batches are dealt at random, so a long batch says nothing about its worker's next one. A delay that does is the
worker's own. A step can then take the first gradients that arrive, and need not know which workers are slow. That
follows a straggler which moves sooner than any estimate of each worker's speed.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from math import log, sqrt
from statistics import median_low

import numpy as np

from ripieno._shared.pass_planning.step_planning import Floats
from ripieno.orchestrator.engine.core.messages import Evidence
from ripieno.orchestrator.train.backup_workers.round_time_estimates import Tail, estimate_tail
from ripieno.orchestrator.train.backup_workers.round_time_monte_carlo import MIN_DEVIATION, NEGLIGIBLE
from ripieno.orchestrator.train.backup_workers.worker_speed_and_batch_cost import MIN_SPEEDUP, Causes

MIN_CORRELATION = 0.3
Z = 2.5
"""Delays last if successive log times of a worker are this correlated, and by this many standard errors."""

MIN_GAP = 2.5
"""A slow worker's log time exceeds that of the workers that are waited for by this many standard deviations."""

TRIED_SLOWDOWN = 2.5
"""Without a correlation, only a worker that is this many times slower is skipped."""

MAX_BATCH_DEVIATION = 0.2
"""If the fast workers' log times vary more, and only briefly, a step that takes the first would drop long batches."""

QUARTILE_STEP = 0.45
"""The lower quartile of the distance between two draws from a normal distribution, in standard deviations."""

SMOOTHED = 3
"""A worker's level is the median of this many times, so one long batch does not make it slow."""

MOMENTS = 3
"""The levels are compared at this many moments. While a straggler moves, all workers may look alike in some."""


def count_lasting_stragglers(evidence: Evidence, causes: Causes, before: int) -> int:
    """Return how many workers are not worth waiting for; 0 unless delays last, and batches are alike.

    A straggler that moves every few steps shows little correlation while steps wait for it. If no worker is known to be
    slow and no retry speaks against it, a delay of a few gradients is therefore enough; the retries then test that.

    Args:
        before: The previous result. One long time is enough to keep it, because a skipped worker is rarely timed.

    Cost: 0.3 µs per round trip.
    """
    series = {
        worker: np.log(np.maximum([trip.duration_s for trip in trips], NEGLIGIBLE))
        for worker, trips in sorted(evidence.round_trips.items())
        if trips
    }
    if len(series) < max(evidence.present, 2) or max(map(len, series.values())) <= SMOOTHED:
        return 0
    histories = list(series.values())
    may_try = not (causes.slow_workers or causes.batches_vary)
    is_correlated = _is_correlated(histories)
    if not (is_correlated or may_try):
        return 0
    deviation = max(float(np.quantile(np.abs(_list_steps(histories)), 0.25)) / QUARTILE_STEP, MIN_DEVIATION)
    gap = max(MIN_GAP * deviation, 0.0 if is_correlated or before else log(TRIED_SLOWDOWN))
    count_slow = partial(_count_slow, gap=gap, tail=estimate_tail(evidence))
    positions = np.arange(1 - SMOOTHED - MOMENTS, 0)
    recent = np.array([logs[np.maximum(positions, -len(logs))] for logs in histories])
    counts = [count_slow(np.median(recent[:, first : first + SMOOTHED], axis=1)) for first in range(MOMENTS)]
    running = np.log([max(evidence.in_flight_s.get(worker, 0.0), NEGLIGIBLE) for worker in series])
    latest = count_slow(np.maximum(recent[:, -1], running))
    smoothed = max(counts) if is_correlated else min(median_low(counts), latest)
    slow = min(max(smoothed, min(before, latest)), evidence.present - 1)
    fastest_first = np.argsort(np.median(recent, axis=1), kind="stable").tolist()
    awaited = [histories[worker] for worker in fastest_first[: len(histories) - slow]]
    has_long_batches = np.concatenate(awaited).std() > MAX_BATCH_DEVIATION and not _is_correlated(awaited)
    return 0 if has_long_batches and not may_try else slow


def _list_steps(histories: Sequence[Floats]) -> Floats:
    return np.concatenate([np.diff(logs) for logs in histories])


def _is_correlated(histories: Sequence[Floats]) -> bool:
    """Test the times against independent ones, by von Neumann's ratio of their successive differences."""
    steps = _list_steps(histories)
    variance = float(np.concatenate(histories).var())
    if not (variance > 0 and len(steps)):
        return False
    correlation = 1 - float(np.square(steps).mean()) / (2 * variance)
    return correlation >= max(MIN_CORRELATION, Z / sqrt(len(steps)))


def _count_slow(logs: Floats, gap: float, tail: Tail) -> int:
    """Return the number of the slowest workers without which the others compute the most gradients per second."""
    ascending = np.sort(logs)
    counts = np.arange(1, len(ascending) + 1)
    rates = counts / tail.add_to(np.exp(ascending))
    stands_out = ascending[1:] - ascending[(counts[:-1] - 1) // 2] > gap
    rates[:-1] *= stands_out / MIN_SPEEDUP
    return len(ascending) - 1 - int(rates.argmax())

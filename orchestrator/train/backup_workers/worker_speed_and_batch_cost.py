"""Separate estimates of the workers' speeds and the batches' costs, from gradient times.

A gradient's time is its worker's typical time multiplied by a cost. Batches are dealt at random, so a worker whose
times are significantly longer is slow. Whether the remaining variation belongs to the batches shows only when a
discarded batch is computed again: a long batch is long on every worker, and skipping it saves nothing.
"""

from __future__ import annotations

from collections.abc import Mapping
from math import exp, log
from statistics import median
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from ripieno.orchestrator.engine.core.messages import Evidence
from ripieno.orchestrator.train.backup_workers.round_time_estimates import Tail, estimate_tail
from ripieno.orchestrator.train.backup_workers.round_time_monte_carlo import (
    MIN_DEVIATION,
    NEGLIGIBLE,
    count_since_change,
)

Z = 3.0
"""A worker's speed differs from the others' if its mean log time is this many standard errors from theirs."""

MIN_RETRIES, BATCH_SHARE = 3, 0.6
"""The batches are the cause if, in the median of at least 3 retries, 60% of the log delay occurred again."""

MIN_SPEEDUP = 1.03
MIN_DEADLINE_S = 0.5
DRAWS = 256

WARM_UP_RATIO = 3.0
"""A first step that took this many times as long as the later ones has compiled the model, or filled caches."""


class Causes(NamedTuple):
    """The causes of long gradient times.

    Attributes:
        slow_workers: The workers that are not worth waiting for.
        batches_vary: Whether the other delays follow the batches; None until enough of them were retried.
        deadline_s: A time that no batch is expected to take on a worker that is waited for.
    """

    slow_workers: tuple[str, ...]
    batches_vary: bool | None
    deadline_s: float


def find_causes(evidence: Evidence) -> Causes | None:
    """Analyze the recent gradient times. Return None if there are none. Cost: 1 µs per round trip."""
    retries = evidence.retries or ()
    times_s = {
        worker: [max(trip.duration_s, NEGLIGIBLE) for trip in trips]
        for worker, trips in sorted(evidence.round_trips.items())
    }
    if not any(times_s.values()):
        return None
    times_s = _drop_warm_up(times_s)
    typical_s, deviation = _estimate_speeds(times_s, evidence.in_flight_s)
    shares, confirmed, stalls = [], [], set()
    for first, first_s, second, second_s in retries:
        if first in typical_s and second in typical_s and min(first_s, second_s) > 0:
            cost, again = first_s / typical_s[first], second_s / typical_s[second]
            confirmed.append(min(cost, again))
            stalls.update([(first, first_s)] if cost > 2 * again else [])
            shares += [log(again) / log(cost)] if log(cost) > deviation / 2 else []
    costs = np.array(
        [s / typical_s[worker] for worker, all_s in times_s.items() for s in all_s if (worker, s) not in stalls]
        or [1.0]
    )
    slow = _choose_slow_workers(typical_s, costs, estimate_tail(evidence))
    awaited_s = max(time_s for worker, time_s in typical_s.items() if worker not in slow)
    deadline_s = choose_deadline_s(awaited_s * costs, awaited_s * max(confirmed, default=0.0))
    return Causes(slow, median(shares) > BATCH_SHARE if len(shares) >= MIN_RETRIES else None, deadline_s)


def choose_deadline_s(times_s: NDArray[np.float64], longest_s: float = 0.0) -> float:
    """Return a time that work is unlikely to need, given positive recent times and any longer one from before."""
    headroom = max(2.0, float(times_s.max() / np.quantile(times_s, 0.75)))  # a heavy tail breaks its records by more
    deadline_s = max(MIN_DEADLINE_S, headroom * max(float(times_s.max()), longest_s))
    return float(f"{deadline_s:.3g}")  # equal on every machine


def _drop_warm_up(times_s: dict[str, list[float]]) -> dict[str, list[float]]:
    """Leave out each worker's first time, if it was long on all that have a second."""
    repeated = [all_s for all_s in times_s.values() if len(all_s) > 1]
    if repeated and all(first_s > WARM_UP_RATIO * max(later_s) for first_s, *later_s in repeated):
        return {worker: all_s[1:] or all_s for worker, all_s in times_s.items()}
    return times_s


def _estimate_speeds(
    times_s: Mapping[str, list[float]], in_flight_s: Mapping[str, float]
) -> tuple[dict[str, float], float]:
    """Return each timed worker's typical time, and the standard deviation of log times around it.

    Workers that do not differ significantly share one time. A single long gradient does not make a worker slow.
    """
    timed = {worker: np.array(all_s) for worker, all_s in times_s.items() if all_s}
    longest_s = max(float(all_s.max()) for all_s in timed.values())
    timed |= {
        worker: np.array([busy_s])
        for worker, busy_s in in_flight_s.items()
        if worker in times_s and worker not in timed and busy_s > longest_s
    }
    counts = count_since_change(list(timed.values())).tolist()
    logs = [np.log(all_s[-count if count > 1 else 0 :]) for all_s, count in zip(timed.values(), counts, strict=True)]
    sizes = np.array([len(series) for series in logs])
    means = np.array([series.sum() for series in logs]) / sizes
    freedom = int(sizes.sum()) - len(logs)
    squares = float(np.square(np.concatenate(logs) - means.repeat(sizes)).sum())
    deviation = max((squares / freedom) ** 0.5 if freedom else 1.0, MIN_DEVIATION)
    middle = float(np.sort(means)[(len(means) - 1) // 2])
    threshold = max(Z, (2 * log(len(means))) ** 0.5 + 1) * (1 + 2 / max(freedom, 1))
    differs = np.abs(means - middle) > threshold * deviation * np.sqrt(1 / sizes + 1 / sizes.sum())
    common = np.average(means[~differs], weights=sizes[~differs])
    return dict(zip(timed, map(exp, np.where(differs, means, common).tolist()), strict=True)), deviation


def _choose_slow_workers(typical_s: Mapping[str, float], costs: NDArray[np.float64], tail: Tail) -> tuple[str, ...]:
    """Return the slowest workers without which the others compute the most gradients per second."""
    workers = sorted(typical_s, key=typical_s.__getitem__)
    levels = np.array([typical_s[worker] for worker in workers])
    quantiles = np.sort(costs)[(np.arange(DRAWS) * 2 + 1) * len(costs) // (2 * DRAWS)]
    draws = np.random.default_rng(0).permuted(np.outer(levels, quantiles), axis=1)
    rates = np.arange(1, len(workers) + 1) / tail.add_to(np.maximum.accumulate(draws)).mean(axis=1)
    rates[:-1] *= (levels[:-1] < levels[1:]) / MIN_SPEEDUP
    return tuple(workers[int(rates.argmax()) + 1 :])

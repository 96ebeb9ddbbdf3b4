"""Monte Carlo estimate of T(k): rounds are simulated with durations resampled from each worker's round trips.

Older round trips mislead once a worker slows down or speeds up, so those before a change point are left out.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from math import isfinite
from typing import Any

import numpy as np
from numpy.typing import NDArray

from ripieno.orchestrator.engine.core.messages import Evidence, RoundTrip
from ripieno.orchestrator.train.backup_workers.round_time_estimates import (
    NO_TAIL,
    RoundTimes,
    Tail,
    choose_k_grid,
    estimate_tail,
)

EVERY_K_UP_TO = 64
GRID = 16
SAMPLE = 256
ROUNDS, WARM_UP_ROUNDS = 8, 4
REPLICAS, REPLICAS_FOR_MANY_WORKERS = 48, 32

INTERRUPTED = 0.02
"""Above this fraction of unfinished round trips, late work is assumed to be interrupted; failures are rarer."""

Z = 4.5
"""Threshold of a change, in standard deviations; see `count_since_change`."""

MIN_BEFORE = 3  # durations required before a change point
MIN_DEVIATION = 0.1
PASSES = 3
PRIOR = 5.0
NEGLIGIBLE = 1e-9


@dataclass(frozen=True, slots=True)
class WorkerTimings:
    """The observed round trips of m workers, which may be a sample of all.

    Attributes:
        trips_s: All usable round trips, concatenated by worker.
        open: Marks the censored round trips, whose durations are lower bounds.
        first: Shape [m]. Worker i has `trips_s[first[i] : first[i] + count[i]]`; an untimed worker has all of them.
        count: Shape [m].
        at_least_s: Shape [m]. A lower bound for a worker that has been busy for longer than ever before, else 0.
    """

    trips_s: NDArray[np.float64]
    open: NDArray[np.bool_]
    first: NDArray[np.int64]
    count: NDArray[np.int64]
    at_least_s: NDArray[np.float64]

    def mean_s(self) -> NDArray[np.float64]:
        """Return each worker's mean round trip, counting censored ones at their lower bound."""
        return np.maximum(self._sum(self.trips_s) / self.count, self.at_least_s)

    def draw(self, random: np.random.Generator, shape: tuple[int, ...]) -> NDArray[np.float64]:
        """Sample round trips of shape [*shape, m] with replacement, each from its worker's own.

        A censored one is extended by an exponential time. Its mean is the worker's total excess over the shortest
        finished round trip, divided by its number of finished ones, with one pseudo-observation at the overall mean
        excess. A worker that never finishes therefore gets a very large mean.
        """
        index = self.first + (random.random((*shape, len(self.count))) * self.count).astype(np.int64)
        sampled: NDArray[np.float64] = self.trips_s[index]
        if self.open.any() and not self.open.all():
            excess = np.maximum(self.trips_s - 0.999 * self.trips_s[~self.open].min(), 0.0)
            mean = (self._sum(excess) + excess[~self.open].mean()) / (self._sum(~self.open) + 1)
            sampled = sampled + self.open[index] * random.standard_exponential(sampled.shape) * mean
        return np.maximum(sampled, self.at_least_s)

    def _sum(self, values: NDArray[Any]) -> NDArray[np.float64]:
        """Sum per worker, giving shape [m]."""
        sums = np.concatenate(([0.0], np.cumsum(values)))
        totals: NDArray[np.float64] = sums[self.first + self.count] - sums[self.first]
        return totals


def estimate_round_times(evidence: Evidence, *, current: int, overdue: float = 1.0) -> RoundTimes | None:
    """Estimate T(k) for the present workers, including the tail. Return None until half of them are timed.

    Under push-and-wait every computation finishes, so the round trips must include late results and none is censored. A
    worker that has been busy for longer than any of its round trips is sampled as at least that slow, so a new
    straggler is noticed before it responds. Round trips before a change point are ignored; see `count_since_change`.

    If more than 2% of round trips are censored, late work is being interrupted. All round trips are then used, and
    censored ones get an exponential extension. With exponential tails this is within 5% up to k = 3n/4, and T(n) is up
    to 20% high.

    Args:
        current: The current k, which is always among those estimated.
        overdue: Factor on the elapsed time of an overdue worker. 1 is the lower bound, and 2 about the expected value.

    Returns:
        T(k) for every k up to 64 workers, and for 16 values of k above that (see `choose_k_grid`).

    Invariant: seeded only by (evidence.seed, evidence.round). Scaling all times by a power of two scales T equally.
    Cost: on one core 1 ms at 10 workers, 10 ms at 64, 4 to 11 ms from 100 to 10,000. Above 256 workers it simulates one
        worker from each of 256 strata of the latest round trips, and T_n(k) = T_256(⌈256 k/n⌉). That is within 15%
        except for the slowest workers: with exponential tails T(n) is up to 40% low.
    Source: ours, accurate to 8%. Xu, Neglia, Sebastianelli 2020 fit T(h, k) to arrivals (see `fit_order_table`), which
        after a run at one k is off by up to 80% at other k.
    """
    n = evidence.present
    random = np.random.default_rng((evidence.seed % 2**64, evidence.round % 2**64))
    workers = _read(evidence, min(n, SAMPLE), overdue)
    if workers is None:
        return None
    m = len(workers.count)
    ks = choose_k_grid(n, current=current, levels=workers.mean_s(), limit=EVERY_K_UP_TO if n <= EVERY_K_UP_TO else GRID)
    replicas = REPLICAS if n <= EVERY_K_UP_TO else REPLICAS_FOR_MANY_WORKERS
    draws = workers.draw(random, (ROUNDS, replicas))
    ranks, tail, interrupts = [-(-k * m // n) for k in ks], estimate_tail(evidence), workers.open.mean() > INTERRUPTED
    if evidence.retries is not None:
        fastest_first = draws[:, :, np.argsort(workers.mean_s(), kind="stable")]
        return RoundTimes.from_estimates(ks, _simulate_retries(fastest_first, ranks, tail, bool(interrupts)))
    simulate = simulate_push_and_interrupt if interrupts else simulate_push_and_wait
    return RoundTimes.from_estimates(ks, simulate(draws, ranks, tail))


def _simulate_retries(
    draws: NDArray[np.float64], ranks: Sequence[int], tail: Tail, interrupts: bool
) -> NDArray[np.float64]:
    """Return the mean time per k results, if a round also waits for the retries of the batches discarded before it.

    The first of the workers that were in time get those retries. Arguments are as for `simulate_push_and_wait`.
    """
    k = np.asarray(ranks)
    busy = np.zeros((len(k), *draws.shape[1:]))
    retrying, seconds, results = busy > 0, np.zeros(len(k)), np.zeros(len(k))
    for number, durations in enumerate(draws):
        finish = busy + durations
        kth = np.sort(finish, axis=2)[np.arange(len(k)), :, k - 1]
        met = np.maximum(kth, (finish * retrying).max(axis=2))[:, :, None]
        closed, counted, started = tail.add_to(met), finish <= met, busy < met
        if number >= len(draws) - WARM_UP_ROUNDS:
            seconds += closed.sum(axis=(1, 2))
            results += counted.sum(axis=(1, 2))
        retrying = counted & (counted.cumsum(axis=2) <= (started & ~counted).sum(axis=2, keepdims=True))
        busy = busy if interrupts else np.maximum(np.where(started, finish, busy) - closed, 0.0)
    per_k: NDArray[np.float64] = seconds / results * k
    return per_k


def simulate_push_and_wait(
    draws: NDArray[np.float64], ranks: Sequence[int], tail: Tail = NO_TAIL
) -> NDArray[np.float64]:
    """Return the mean duration of a round that waits for k of m workers, for each k in `ranks`.

    All workers start idle. A worker that is still busy when a round opens finishes its old work first. The first half
    of the rounds is warm-up. All k use the same draws (common random numbers).

    Args:
        draws: Durations in seconds, shape [rounds, replicas, m].
        tail: Time after each quorum, in which late workers keep computing and no work starts.

    Cost: O(rounds · replicas · m) per rank.
    """
    rounds, replicas, m = draws.shape
    seconds = np.zeros(len(ranks))
    busy, finish = np.empty((replicas, m)), np.empty((replicas, m))
    for index, rank in enumerate(ranks):
        busy[:] = 0.0  # how long each worker stays busy with older work after the round opens
        for number in range(rounds):
            np.add(busy, draws[number], out=finish)
            met = np.partition(finish, rank - 1, axis=1)[:, rank - 1 : rank]  # (replicas, 1)
            closed = tail.add_to(met)
            if number >= rounds - WARM_UP_ROUNDS:
                seconds[index] += float(closed.mean())
            np.copyto(busy, finish, where=busy < met)
            busy -= closed
            np.maximum(busy, 0.0, out=busy)
    return seconds / WARM_UP_ROUNDS


def simulate_push_and_interrupt(
    draws: NDArray[np.float64], ranks: Sequence[int], tail: Tail = NO_TAIL
) -> NDArray[np.float64]:
    """Like `simulate_push_and_wait`, but every worker restarts each round, so the times are plain order statistics."""
    by_rank: NDArray[np.float64] = tail.add_to(np.sort(draws, axis=2)).mean(axis=(0, 1))
    chosen: NDArray[np.float64] = by_rank[np.asarray(ranks) - 1]
    return chosen


def _sample_workers(round_trips: Mapping[str, Sequence[RoundTrip]], m: int) -> list[str]:
    """Return all worker names or, with more than m, the slowest in each of m strata of the latest round trips."""
    names = sorted(round_trips)
    if len(names) <= m:
        return names
    latest = np.fromiter(
        (history[-1].duration_s if (history := round_trips[name]) else 0.0 for name in names), np.float64
    )
    order = np.argsort(latest, kind="stable")
    return [names[order[-(-(stratum + 1) * len(names) // m) - 1]] for stratum in range(m)]


def _read(evidence: Evidence, m: int, overdue: float) -> WorkerTimings | None:
    """Collect the round trips of m workers: a sample if there are more, padded with untimed workers if fewer."""
    names = _sample_workers(evidence.round_trips, m)
    round_trips: list[RoundTrip] = []
    first, count, at_least = [], [], []
    for name, history in zip(names, _select_recent([evidence.round_trips[name] for name in names]), strict=True):
        elapsed = evidence.in_flight_s.get(name, 0.0)
        first.append(len(round_trips))
        count.append(len(history))
        at_least.append(
            overdue * elapsed
            if isfinite(elapsed) and elapsed > max((trip.duration_s for trip in history), default=0)
            else 0.0
        )
        round_trips += history
    untimed = m - sum(c > 0 for c in count)
    if 2 * untimed > m:
        return None
    unknown = m - len(names)
    counts = np.array(count + [0] * unknown, dtype=np.int64)
    return WorkerTimings(
        trips_s=np.array([trip.duration_s for trip in round_trips]),
        open=np.array([not trip.finished for trip in round_trips]),
        first=np.where(counts > 0, np.array(first + [0] * unknown, dtype=np.int64), 0),
        count=np.where(counts > 0, counts, len(round_trips)),
        at_least_s=np.array(at_least + [0.0] * unknown),
    )


def _select_recent(round_trips: Sequence[Sequence[RoundTrip]]) -> list[list[RoundTrip]]:
    """Return each worker's round trips since its last change point.

    If work is being interrupted, return all of them: most durations then reflect the round, not the worker.
    """
    usable = [
        [trip for trip in history if isfinite(trip.duration_s) and trip.duration_s >= 0] for history in round_trips
    ]
    if sum(not trip.finished for history in usable for trip in history) > INTERRUPTED * sum(map(len, usable)):
        return usable
    counts = count_since_change([np.array([trip.duration_s for trip in history]) for history in usable])
    return [history[len(history) - count :] for history, count in zip(usable, counts.tolist(), strict=True)]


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

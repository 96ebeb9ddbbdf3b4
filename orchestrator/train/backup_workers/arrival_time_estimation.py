"""T(h, k) from arrival times alone: a least-squares table that is monotone in both directions."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
from numpy.typing import NDArray

from ripieno.orchestrator.engine.core.messages import Arrivals, Json
from ripieno.orchestrator.train.backup_workers.round_time_estimates import RoundTimes, choose_k_grid

SIDE = 24
MIN_ROUNDS = 8
SWEEPS = 120
UNSEEN_WEIGHT = 1e-3


@dataclass(frozen=True, slots=True)
class OrderTable:
    """Seconds from a round's opening to its k-th arrival, given that the previous round waited for h.

    Attributes:
        ks: The values of h and k, ascending and ending in n.
        seconds: Shape [h, k]. Non-decreasing in k, and non-increasing in h, since a larger h leaves fewer workers busy.
        by_rank: The mean over all h, carried to the next table.
    """

    ks: tuple[int, ...]
    seconds: NDArray[np.float64]
    by_rank: Mapping[int, float]

    def after(self, waited_for: int) -> RoundTimes:
        """Return T(h, ·) for the smallest estimated h >= `waited_for`."""
        row = min(int(np.searchsorted(self.ks, waited_for)), len(self.ks) - 1)
        return RoundTimes.from_estimates(self.ks, self.seconds[row])

    def memory(self) -> Json:
        """Return `by_rank` as JSON for `parse_rank_times`."""
        return {"ks": list(self.by_rank), "seconds": list(self.by_rank.values())}

    def get_diagonal(self) -> RoundTimes:
        """Return T(k, k), the round time when every round waits for k."""
        return RoundTimes.from_estimates(self.ks, np.diagonal(self.seconds))


def fit_order_table(
    arrivals: Sequence[Arrivals], n: int, *, current: int, by_rank: Mapping[int, float]
) -> OrderTable | None:
    """Fit the table to the recent rounds of n workers. Return None if there is no data.

    A cell's value is the mean of its samples, and its weight is their number. An empty cell takes the mean of its k
    over all h, with weight 0.001. If no round had a k-th arrival, the value comes from `by_rank` or is interpolated, so
    an untried k looks good and is tried once.

    The result is the weighted least-squares table with T(h,k) <= T(h,k+1) and T(h,k) >= T(h+1,k), found by at most 120
    sweeps of Dykstra's algorithm; plain alternating projections would reach a different feasible point. Running maxima
    remove any remaining violation.

    Args:
        arrivals: Closed rounds, including late arrivals, without which large k look too fast. A round can have fewer
            than n, because a worker that stays busy never starts it.
        current: The current k. Above 24 workers the table has 24 values per side, including this one.
        by_rank: Seconds until the k-th arrival, from an earlier table.

    Cost: 1 ms at n = 8, 4 ms at n = 16, 10 ms from n = 24. Up to four times that if convergence is slow, which is rare
        for real arrivals and can happen with adjacent weights of 1 and 50.
    Source: Xu, Neglia, Sebastianelli 2020, arXiv:2004.14696, the estimator and its two constraints; Dykstra 1983. The
        weight of empty cells, `by_rank` and the grid above 24 are ours.
    """
    recent = arrivals[-max(MIN_ROUNDS, 50 * 256 // n) :]
    rounds = [(n if h < 1 else min(h, n), _filter_offsets(offsets)[:n]) for h, offsets in recent]
    mean, counts = np.zeros(n), np.zeros(n)
    for _, offsets in rounds:
        mean[: len(offsets)] += offsets
        counts[: len(offsets)] += 1
    known = {k: seconds for k, seconds in by_rank.items() if k <= n and counts[k - 1] == 0}
    known |= {int(index) + 1: float(mean[index] / counts[index]) for index in np.flatnonzero(counts)}
    if not known:
        return None
    ranks = sorted(known)
    every_rank = np.interp(np.arange(1, n + 1), ranks, [known[k] for k in ranks])

    ks = choose_k_grid(n, current=current, levels=every_rank, limit=SIDE)
    total, count = np.zeros((len(ks), len(ks))), np.zeros((len(ks), len(ks)))
    columns = np.asarray(ks)
    for h, offsets in rounds:
        row, width = int(np.searchsorted(columns, h)), int(np.searchsorted(columns, len(offsets), side="right"))
        total[row, :width] += offsets[columns[:width] - 1]
        count[row, :width] += 1
    value = np.where(count > 0, total / np.maximum(count, 1), every_rank[columns - 1])
    return OrderTable(
        ks,
        seconds=fit_monotone(value, np.where(count > 0, count, UNSEEN_WEIGHT)),
        by_rank={k: float(every_rank[k - 1]) for k in ks},
    )


def parse_rank_times(memory: Any) -> Mapping[int, float]:
    """Parse the output of `OrderTable.memory`. None gives an empty mapping."""
    return {} if memory is None else dict(zip(memory["ks"], memory["seconds"], strict=True))


def _filter_offsets(offsets: Sequence[float]) -> NDArray[np.float64]:
    """Return the finite, non-negative offsets, sorted."""
    array = np.sort(np.asarray(offsets, dtype=np.float64))
    return array[(array >= 0) & (array < np.inf)]


def fit_monotone(value: NDArray[np.float64], weight: NDArray[np.float64]) -> NDArray[np.float64]:
    """Return the weighted least-squares table [h, k], non-decreasing in k and non-increasing in h; weights > 0."""
    along_k, along_h = _make_isotonic(weight), _make_isotonic(weight.T[:, ::-1])
    table, correction_k, correction_h = value, np.zeros_like(value), np.zeros_like(value)
    close = 1e-6 * float(np.abs(value).max())
    for _ in range(SWEEPS):
        before = table
        rising = along_k(table + correction_k)
        correction_k += table - rising
        table = along_h((rising + correction_h).T[:, ::-1])[:, ::-1].T
        correction_h += rising - table
        if np.abs(table - rising).max() <= close and np.abs(table - before).max() <= close:
            break
    table = np.maximum.accumulate(table, axis=1)
    return np.maximum.accumulate(table[::-1], axis=0)[::-1]


@dataclass(frozen=True, slots=True)
class _Isotonic:
    """Weighted isotonic regression of every row at once, for fixed weights; call it with values, shape [rows, m].

    By the min-max formula y[i] = max over j <= i of min over l >= i of the weighted mean of j..l: O(rows·m³), but in
    NumPy faster than pooling adjacent violators in a loop for m <= 24.
    """

    weight: NDArray[np.float64]
    inverse: NDArray[np.float64]

    def __call__(self, value: NDArray[np.float64]) -> NDArray[np.float64]:
        rows, m = value.shape
        sums = np.zeros((rows, m + 1))
        np.cumsum(value * self.weight, axis=1, out=sums[:, 1:])
        means = (sums[:, None, 1:] - sums[:, :-1, None]) * self.inverse  # (rows, j, l)
        lowest = np.minimum.accumulate(means[:, :, ::-1], axis=2)[:, :, ::-1]
        fitted: NDArray[np.float64] = np.maximum.accumulate(lowest, axis=1)[:, np.arange(m), np.arange(m)]
        return fitted


def _make_isotonic(weight: NDArray[np.float64]) -> _Isotonic:
    rows, m = weight.shape
    sums = np.zeros((rows, m + 1))
    np.cumsum(weight, axis=1, out=sums[:, 1:])
    spans = sums[:, None, 1:] - sums[:, :-1, None]
    upper = np.triu(np.ones((m, m), dtype=bool))  # entries with j > l are never read, but must not divide by zero
    return _Isotonic(weight, 1 / np.where(upper, spans, 1.0))

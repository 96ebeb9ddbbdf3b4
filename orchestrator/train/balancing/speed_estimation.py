"""Each rank's lasting speed, from the cost and the time of its recent steps."""

from __future__ import annotations

import sys
from collections.abc import Sequence

import numpy as np
from msgspec import Struct

from ripieno._shared.pass_planning.step_planning import Floats

STORED_TYPE = "<f8"
WINDOW = 12  # steps
MIN_STEPS = 4
TOLERANCE = 1.03
BETTER_FIT = 0.5  # another measure of cost takes over if its error is at most this share of the current one's
MIN_ERROR = 0.02  # the timing noise below which measures are not told apart


class SpeedEstimate(Struct, frozen=True):
    """The speeds to plan with. A speed changes only if three quarters of the recent steps contradict it.

    A step's cost can be given in several measures, such as tokens and the number of micro-batches. The first is used
    until another predicts the times much better, so that wrong costs do not unbalance the ranks for long.

    Attributes:
        speeds: Each rank's speed over the median rank's. It is exactly 1 for a rank that does not differ measurably.
        measure: The position of the measure of cost that `speeds` refer to, and that plans should use.
        history: For each recent step and measure, each rank's speed over the median rank's, or 0 if it is unknown.
            A step is an array of `STORED_TYPE`.
    """

    speeds: tuple[float, ...]
    measure: int = 0
    history: tuple[bytes, ...] = ()

    @classmethod
    def start(cls, ranks: int) -> SpeedEstimate:
        """Return the estimate for ranks of which nothing is known."""
        return cls((1.0,) * ranks)

    def observe(self, seconds: Sequence[float], *costs: Sequence[float]) -> SpeedEstimate:
        """Return the estimate after one more step.

        Args:
            seconds: Each rank's own time, without its waiting for others. 0 if it ran nothing or was not measured.
            costs: The cost of each rank's part, in one or more measures, which are the same in every call.
        """
        time = np.array(seconds, np.float64)
        rates = np.array(costs, np.float64) / np.where(time > 0, time, np.inf)
        step = rates / np.maximum(_select_quartiles(rates.T)[1, :, None], sys.float_info.min)
        history = (*self.history[1 - WINDOW :], step.astype(STORED_TYPE).tobytes())
        if len(history) < MIN_STEPS:
            return SpeedEstimate(self.speeds, self.measure, history)
        recent = np.frombuffer(b"".join(history), STORED_TYPE).reshape(len(history), *step.shape)
        measure = self._choose_measure(recent) if len(costs) > 1 else 0
        ratios = recent[:, measure]
        low, middle, high = _select_quartiles(ratios)
        old = np.array(self.speeds) if measure == self.measure else np.ones(len(time))
        is_faster = low > old * TOLERANCE
        is_slower = high * TOLERANCE < old
        speeds = np.where(is_faster | is_slower, middle, old)
        speeds[(middle < TOLERANCE) & (middle * TOLERANCE > 1)] = 1.0
        is_known = (ratios > 0).sum(axis=0) >= MIN_STEPS
        return SpeedEstimate(tuple(np.where(is_known, speeds, old).tolist()), measure, history)

    def select(self, ranks: Sequence[int | None]) -> SpeedEstimate:
        """Return the estimate after a change of members. `ranks` has each one's former rank, or None if it is new."""
        columns = [len(self.speeds) if rank is None else rank for rank in ranks]
        steps = (np.frombuffer(step, STORED_TYPE).reshape(-1, len(self.speeds)) for step in self.history)
        history = tuple(np.pad(step, ((0, 0), (0, 1)))[:, columns].tobytes() for step in steps)
        speeds = tuple(1.0 if rank is None else self.speeds[rank] for rank in ranks)
        return SpeedEstimate(speeds, self.measure, history)

    def _choose_measure(self, recent: Floats) -> int:
        errors = [_measure_error(recent[:, measure]) for measure in range(recent.shape[1])]
        best = errors.index(min(errors))
        return best if errors[best] <= BETTER_FIT * errors[self.measure] else self.measure


def _select_quartiles(values: Floats) -> Floats:
    """Return the three quartiles of each column's positive values, or 0. The outer ones round outward."""
    known = (values > 0).sum(axis=0)
    outer = (known - 1) // 4
    rows = np.array([outer, known // 2, known - 1 - outer]) - known
    quartiles: Floats = np.sort(values, axis=0)[rows, np.arange(values.shape[1])]
    return quartiles


def _measure_error(ratios: Floats) -> float:
    """Return the upper quartile of the relative distance between a step's speed and its rank's median."""
    middle = np.broadcast_to(_select_quartiles(ratios)[1], ratios.shape)[ratios > 0]
    known = ratios[ratios > 0]
    errors = np.sort(np.maximum(known / middle, middle / known))
    return max(float(errors[len(errors) * 3 // 4]) - 1, MIN_ERROR) if len(errors) else np.inf

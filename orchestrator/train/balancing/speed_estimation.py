"""Each rank's lasting speed, from the cost and the time of its recent steps."""

from __future__ import annotations

import sys
from collections.abc import Sequence
from math import inf, prod

import numpy as np
from msgspec import Struct
from msgspec.structs import replace

from ripieno._shared.pass_planning.step_planning import Floats
from ripieno.orchestrator.records.statistics.waiting_causes import MIN_STEPS, TOLERANCE

STORED_TYPE = "<f8"
WINDOW = 12  # steps
BETTER_FIT = 0.5  # another measure of cost takes over if its error is at most this share of the current one's
MIN_ERROR = 0.02  # the timing noise below which measures are not told apart

MIN_JUMP = 1.4
NOISE_POWER = 5
"""A speed has jumped if it differs by MIN_JUMP, and by this power of the usual factor between two steps."""

LASTING_STEPS = 3  # a jump of this length is no pause
MIN_TRUST = -2
EQUAL_AFTER_JUMP = 1.15  # the error of a speed that rests on one step


class SpeedEstimate(Struct, frozen=True):
    """The speeds to plan with. A speed changes if three quarters of the recent steps contradict it, or if it jumps.

    A jump is adopted once it has lasted three steps. If the recent ones have lasted too, its first step is enough.

    A step's cost can be given in several measures, such as tokens and the number of micro-batches. The first is used
    until another predicts the times much better, so that wrong costs do not unbalance the ranks for long.

    Attributes:
        speeds: Each rank's speed over the median rank's. It is exactly 1 for a rank that does not differ measurably.
        measure: The position of the measure of cost that `speeds` refer to, and that plans should use.
        history: For each recent step and measure, each rank's speed over the median rank's, or 0 if it is unknown.
            A step is an array of `STORED_TYPE`.
        noise: For each recent step, the upper quartile of the factors by which the ranks differed from the step before.
        jumps: The ranks that are in a jump, each with its number of steps, which is negative if the rank is slower.
        trust: It rises to 1 with the jumps that last, and falls to MIN_TRUST with the brief ones.
    """

    speeds: tuple[float, ...]
    measure: int = 0
    history: tuple[bytes, ...] = ()
    noise: tuple[float, ...] = ()
    jumps: tuple[tuple[int, int], ...] = ()
    trust: int = 0

    @classmethod
    def start(cls, ranks: int) -> SpeedEstimate:
        """Return the estimate for ranks of which nothing is known."""
        return cls((1.0,) * ranks)

    @property
    def jump_factor(self) -> float:
        """The factor by which a speed must change to be more than noise. Infinite until the speeds are known."""
        if not self.noise or len(self.history) < MIN_STEPS:
            return inf
        return max(MIN_JUMP, prod([sorted(self.noise)[len(self.noise) // 4]] * NOISE_POWER))

    def observe(self, seconds: Sequence[float], *costs: Sequence[float]) -> SpeedEstimate:
        """Return the estimate after one more step.

        Args:
            seconds: Each rank's own time, without its waiting for others. 0 if it ran nothing or was not measured.
            costs: The cost of each rank's part, in one or more measures, which are the same in every call.
        """
        time = np.array(seconds, np.float64)
        rates = np.array(costs, np.float64) / np.where(time > 0, time, np.inf)
        step = rates / np.maximum(_select_quartiles(rates.T)[1, :, None], sys.float_info.min)
        now = replace(self, history=(*self.history[1 - WINDOW :], step.astype(STORED_TYPE).tobytes()))
        recent = np.frombuffer(b"".join(now.history), STORED_TYPE).reshape(len(now.history), *step.shape)
        if len(recent) > 1:
            now = now._observe_noise(*recent[-2:, self.measure])
        if len(recent) < MIN_STEPS:
            return now
        now = now._follow_quartiles(recent)
        if len(recent) > MIN_STEPS and now.measure == self.measure:
            now = now._follow_jumps(recent)
        return now

    def select(self, ranks: Sequence[int | None]) -> SpeedEstimate:
        """Return the estimate after a change of members. `ranks` has each one's former rank, or None if it is new."""
        columns = [len(self.speeds) if rank is None else rank for rank in ranks]
        steps = (np.frombuffer(step, STORED_TYPE).reshape(-1, len(self.speeds)) for step in self.history)
        history = tuple(np.pad(step, ((0, 0), (0, 1)))[:, columns].tobytes() for step in steps)
        speeds = tuple(1.0 if rank is None else self.speeds[rank] for rank in ranks)
        return replace(self, speeds=speeds, history=history, jumps=())

    def _observe_noise(self, before: Floats, after: Floats) -> SpeedEstimate:
        is_known = (before > 0) & (after > 0)
        if is_known.sum() < 2:
            return self
        factors = np.sort(_compare(before[is_known], after[is_known]))
        return replace(self, noise=(*self.noise[1 - WINDOW :], float(factors[len(factors) * 3 // 4])))

    def _follow_quartiles(self, recent: Floats) -> SpeedEstimate:
        measure = self._choose_measure(recent) if recent.shape[1] > 1 else 0
        ratios = recent[:, measure]
        low, middle, high = _select_quartiles(ratios)
        old = np.array(self.speeds) if measure == self.measure else np.ones(len(self.speeds))
        is_faster = low > old * TOLERANCE
        is_slower = high * TOLERANCE < old
        speeds = np.where(is_faster | is_slower, middle, old)
        speeds[(middle < TOLERANCE) & (middle * TOLERANCE > 1)] = 1.0
        is_known = (ratios > 0).sum(axis=0) >= MIN_STEPS
        return replace(self, speeds=tuple(np.where(is_known, speeds, old).tolist()), measure=measure)

    def _follow_jumps(self, recent: Floats) -> SpeedEstimate:
        latest = recent[-1, self.measure]
        if (latest > 0).sum() < 2:  # a rank that is measured alone has the median speed
            return self
        speeds = np.array(self.speeds)
        has_jumped = _compare(np.where(latest > 0, latest, speeds), speeds) > self.jump_factor
        before = dict(self.jumps)
        jumps = {}
        for rank in has_jumped.nonzero()[0].tolist():
            sign = 1 if latest[rank] > speeds[rank] else -1
            jumps[rank] = sign + (before[rank] if before.get(rank, 0) * sign > 0 else 0)
        adopted = [rank for rank, steps in jumps.items() if self.trust == 1 or abs(steps) >= LASTING_STEPS]
        if self.trust < 1:  # a rank that had no part is still in its jump
            jumps |= {rank: steps for rank, steps in self.jumps if not latest[rank] and abs(steps) < LASTING_STEPS}
        trust = self._judge_jumps(jumps)
        is_undone = trust < self.trust == 1
        now = replace(self, jumps=() if is_undone else tuple(jumps.items()), trust=trust)
        return now._adopt(adopted, recent) if adopted else now

    def _judge_jumps(self, jumps: dict[int, int]) -> int:
        """Return the new trust, given the jumps that go on in the latest step."""
        begun = [(rank, steps) for rank, steps in self.jumps if abs(steps) == 1]
        if self.trust == 1:  # they were adopted at once, so a brief one is followed by the opposite jump
            return 0 if any(jumps.get(rank, 0) * steps < 0 for rank, steps in begun) else 1
        if any(abs(steps) >= LASTING_STEPS for steps in jumps.values()):
            return self.trust + 1
        is_brief = any(jumps.get(rank, 0) * steps <= 0 for rank, steps in begun)
        return max(self.trust - is_brief, MIN_TRUST)

    def _adopt(self, ranks: Sequence[int], recent: Floats) -> SpeedEstimate:
        """Give these ranks their speeds in the latest step, and forget their earlier ones."""
        latest = recent[-1, self.measure, ranks]
        speeds = np.array(self.speeds)
        speeds[ranks] = np.where(_compare(latest, np.ones(1)) < EQUAL_AFTER_JUMP, 1.0, latest)
        kept = recent.copy()
        kept[:-1, :, ranks] = 0.0
        return replace(self, speeds=tuple(speeds.tolist()), history=tuple(map(np.ndarray.tobytes, kept)))

    def _choose_measure(self, recent: Floats) -> int:
        errors = [_measure_error(recent[:, measure]) for measure in range(recent.shape[1])]
        best = errors.index(min(errors))
        return best if errors[best] <= BETTER_FIT * errors[self.measure] else self.measure


def _compare(left: Floats, right: Floats) -> Floats:
    """Return the factors, at least 1, by which positive values differ."""
    factors: Floats = np.maximum(left / right, right / left)
    return factors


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
    errors = np.sort(_compare(known, middle))
    return max(float(errors[len(errors) * 3 // 4]) - 1, MIN_ERROR) if len(errors) else np.inf

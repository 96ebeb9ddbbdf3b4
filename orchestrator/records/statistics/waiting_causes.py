"""The causes of the time that ranks spend waiting, and their remedies."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from math import fsum
from statistics import median, median_low
from typing import NamedTuple

from msgspec import Struct
from msgspec.structs import asdict, astuple

from ripieno.orchestrator.engine.core.messages import COST, LOADING, StepEnd

MIN_STEPS, TOLERANCE = 4, 1.03
"""A rank is slow once that many steps have shown it to take more than this multiple of the usual time."""

RECORDS_PER_STEP = 16
"""With more gradients per step, several of a worker's share one record, so that the engine's work does not grow."""

TICKS_PER_S = 2**17
"""Times are rounded to a tick, which lets a report compress."""

REMEDIES = {
    "slow_ranks": "put more micro-batches in each step, split the batches, or replace the slow host",
    "unequal_batches": "give each sample's cost, put more micro-batches in each step, or pack the samples",
    "data_loading": "give the loader more workers, or prepare the samples in advance",
    "pauses": "give each sample's cost if batches differ; otherwise look for other processes on the hosts",
}


class RankStep(NamedTuple):
    """One rank's part of one step. Neither time includes waiting for other ranks."""

    cost: float
    compute_s: float
    loading_s: float = 0.0


class WaitingTime(Struct, frozen=True):
    """The seconds by which steps were longer than the mean rank's computation, by cause. Instances can be added."""

    slow_ranks: float = 0.0
    unequal_batches: float = 0.0
    data_loading: float = 0.0
    pauses: float = 0.0

    def __add__(self, other: WaitingTime) -> WaitingTime:
        return WaitingTime(*(own + added for own, added in zip(astuple(self), astuple(other), strict=True)))

    @property
    def total_s(self) -> float:
        return fsum(astuple(self))

    @property
    def largest_cause(self) -> str:
        """The name of the largest field, which is a key of `REMEDIES`."""
        causes = asdict(self)
        return max(causes, key=causes.__getitem__)

    @property
    def remedy(self) -> str:
        return REMEDIES[self.largest_cause]


def attribute_waiting(steps: Sequence[Sequence[RankStep]]) -> WaitingTime:
    """Explain each step by the rank that ended last: by its loading, its lasting pace, its cost, and the rest.

    Args:
        steps: Each rank's part of some consecutive steps. It takes about ten to tell a slow rank from a pause.
    """
    paces = [_find_pace(parts) for parts in zip(*steps, strict=True)]
    usual = median_low([pace for pace in paces if pace] or [0.0])
    return sum((_attribute_step(step, paces, usual) for step in steps), WaitingTime())


def _find_pace(parts: Sequence[RankStep]) -> float:
    return median([part.compute_s / part.cost for part in parts if part.cost] or [0.0])


def _attribute_step(step: Sequence[RankStep], paces: Sequence[float], usual: float) -> WaitingTime:
    last, mean = summarize_step(step)
    return attribute_step(step[last], mean, paces[last], usual, has_slow=max(paces) > TOLERANCE * usual)


def summarize_step(step: Sequence[RankStep]) -> tuple[int, RankStep]:
    """Return the rank that ended last, and the mean of all parts."""
    last = max(range(len(step)), key=lambda rank: step[rank].compute_s + step[rank].loading_s)
    return last, RankStep(*(fsum(values) / len(step) for values in zip(*step, strict=True)))


def attribute_step(last: RankStep, mean: RankStep, pace: float, usual: float, *, has_slow: bool) -> WaitingTime:
    """Explain one step.

    Args:
        last: The part of the rank that ended last.
        mean: The mean of all parts.
        pace: The last rank's lasting time per cost.
        usual: That of the median rank.
        has_slow: Some rank is lastingly slow.
    """
    cost, compute_s, loading_s = last
    excess_s = compute_s - mean.compute_s
    slow = max(cost * (pace - usual), 0.0)
    unequal = max((cost - mean.cost) * usual, 0.0)
    if has_slow and not slow:  # the last rank may have more work because it relieves a slow one
        relief = min(unequal, max(mean.compute_s - mean.cost * usual, 0.0))
        slow += relief
        unequal -= relief
    paused = max(compute_s - cost * pace, 0.0)
    explained = slow + unequal + paused
    if excess_s <= 0 or not explained:
        return WaitingTime(data_loading=loading_s + min(excess_s, 0.0), pauses=max(excess_s, 0.0))
    scale = excess_s / explained
    return WaitingTime(slow * scale, unequal * scale, loading_s, paused * scale)


def find_step_end(gradients: Sequence[tuple[str, float, Mapping[str, float]]]) -> StepEnd | None:
    """Summarize a step from the worker, time and metrics of each gradient that it used. None if it used none.

    If no gradient has a cost, each costs 1. Otherwise those without one are left out.
    """
    parts = _add_by_worker([gradient for gradient in gradients if COST in gradient[2]] or gradients)
    if not parts:
        return None
    position, mean = summarize_step(list(parts.values()))
    worker = list(parts)[position]
    last = parts[worker]
    return StepEnd(
        worker=worker,
        cost=last.cost,
        compute_s=round_time(last.compute_s),
        loading_s=round_time(last.loading_s),
        mean_cost=mean.cost,
        mean_compute_s=round_time(mean.compute_s),
    )


def _add_by_worker(gradients: Iterable[tuple[str, float, Mapping[str, float]]]) -> dict[str, RankStep]:
    parts: dict[str, RankStep] = {}
    for worker, busy_s, metrics in gradients:
        loading_s = min(metrics.get(LOADING, 0.0), busy_s)
        cost, compute_s, loaded_s = parts.get(worker, (0.0, 0.0, 0.0))
        parts[worker] = RankStep(cost + metrics.get(COST, 1.0), compute_s + busy_s - loading_s, loaded_s + loading_s)
    return parts


def round_time(time_s: float) -> float:
    return round(time_s * TICKS_PER_S) / TICKS_PER_S

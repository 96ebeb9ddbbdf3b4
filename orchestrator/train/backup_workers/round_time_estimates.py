"""T(k), the duration of a round that waits for k of n workers: its values on a grid of k, and the round's tail.

The tail is the time from a round's quorum until the next round's work can start.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from statistics import median
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import ArrayLike, NDArray

from ripieno.orchestrator.engine.core.messages import Evidence, Json
from ripieno.orchestrator.text_formatting import format_seconds
from ripieno.orchestrator.train.backup_workers.loss_and_gradient_norms import get_finite_signal

STEPS = 4
STEP_RATIO = 1.25


@dataclass(frozen=True, slots=True)
class RoundTimes:
    """Mean round durations for some values of k.

    Attributes:
        ks: Ascending values in 1..n, ending in n.
        seconds: The duration for each k, positive and non-decreasing.
    """

    ks: tuple[int, ...]
    seconds: tuple[float, ...]

    @classmethod
    def from_estimates(cls, ks: Sequence[int], seconds: ArrayLike) -> RoundTimes:
        """Build from non-negative estimates by taking their running maximum.

        Zeros become a billionth of the longest time. If all are zero, every k gets one second.
        """
        running = np.maximum.accumulate(np.asarray(seconds, dtype=np.float64))
        longest = float(running[-1])
        positive = np.maximum(running, longest * 1e-9) if longest > 0 else np.ones_like(running)
        return cls(tuple(int(k) for k in ks), tuple(float(s) for s in positive))

    @property
    def n(self) -> int:
        """The number of workers."""
        return self.ks[-1]

    def at(self, k: int) -> float:
        """Return the duration for the smallest estimated value >= k, or for n if k > n."""
        return self.seconds[min(bisect_left(self.ks, k), len(self.ks) - 1)]

    def describe_step(self, k: int) -> str:
        """Format the durations for k and for all workers, for an explanation."""
        return f"step {format_seconds(self.at(k))} (all: {format_seconds(self.at(self.n))})"

    def maximize_throughput(self, min_k: int = 1) -> int:
        """Return argmax k/T(k) over k >= `min_k`, preferring the larger k on ties (the blind rule of Xu et al.).

        Beyond it, lowering the learning rate reduces noise more cheaply than waiting for more gradients.
        """
        return max((k / seconds, k) for k, seconds in zip(self.ks, self.seconds, strict=True) if k >= min_k)[1]

    def rescale_to(self, n: int) -> RoundTimes:
        """Rescale to n workers, assuming equal fractions take equal time. Used when membership changes mid-round."""
        scaled = {-(-k * n // self.n): seconds for k, seconds in zip(self.ks, self.seconds, strict=True)}
        return RoundTimes(tuple(scaled), tuple(scaled.values()))

    def to_json(self) -> Json:
        return {"ks": list(self.ks), "seconds": list(self.seconds)}

    @classmethod
    def from_json(cls, data: Mapping[str, Any]) -> RoundTimes:
        return cls(tuple(data["ks"]), tuple(data["seconds"]))


class Tail(NamedTuple):
    """The exchange and optimizer step, which every round pays regardless of k.

    Attributes:
        exchange_s: Their duration, >= 0.
        remaining_ratio: If the exchange overlaps with backward, a worker's compute time after it reports divided by the
            time before; else 0.
    """

    exchange_s: float = 0.0
    remaining_ratio: float = 0.0

    def add_to(self, met_s: ArrayLike) -> NDArray[np.float64]:
        """Return the durations of whole rounds whose quorums are met after `met_s` seconds."""
        seconds = np.asarray(met_s, dtype=np.float64)
        return seconds + np.maximum(self.remaining_ratio * seconds, self.exchange_s)

    def extend(self, times: RoundTimes) -> RoundTimes:
        """Turn times until the k-th result into times of whole rounds."""
        return RoundTimes(times.ks, tuple(self.add_to(times.seconds).tolist()))


NO_TAIL = Tail()


def read_overlap(signals: Mapping[str, float]) -> Tail | None:
    """Return the tail that a strategy with an overlapped exchange reports, or None if it reports none."""
    exchange_s, ratio = get_finite_signal(signals, "exchange_s"), get_finite_signal(signals, "remaining_ratio")
    if exchange_s is None or ratio is None or min(exchange_s, ratio) < 0:
        return None
    return Tail(exchange_s, ratio)


def estimate_tail(evidence: Evidence) -> Tail:
    """Return the tail that the strategy reports, else the median of the measured ones, else none."""
    return read_overlap(evidence.signals) or Tail(median(evidence.tails_s or [0.0]))


def choose_k_grid(n: int, *, current: int, levels: NDArray[np.float64], limit: int) -> tuple[int, ...]:
    """Return at most `limit` >= 12 ascending values of k in 1..n, always including n.

    The grid has the current k and its neighbors an eighth away, so that the choice can drift; the last k before each of
    the four largest jumps in `levels`, where a slower class of workers begins; and a quadratic grid that is dense at
    small k.

    Args:
        levels: Typical duration of each worker, or of a stratified sample; shape [m] with m <= n, non-negative, in any
            order.

    Invariant: a jump at rank j of m gives the k with ⌈k·m/n⌉ = j, the largest k that avoids the slower class.
    Cost: O(m log m).
    """
    if n <= limit:
        return tuple(range(1, n + 1))
    current = min(max(current, 1), n)
    chosen = {n, current, max(current - max(current // 8, 1), 1), min(current + max(current // 8, 1), n)}
    levels = np.sort(levels)
    floor = max(float(levels[-1]) * 1e-9, float(np.finfo(np.float64).tiny))
    ratios = levels[1:] / np.maximum(levels[:-1], floor)
    highest = np.argsort(-ratios, kind="stable")[:STEPS]
    chosen |= {max(int(rank + 1) * n // len(levels), 1) for rank in highest if ratios[rank] > STEP_RATIO}
    points = limit - len(chosen)
    chosen |= {max(round(n * (j / (points + 1)) ** 2), 1) for j in range(1, points + 1)}
    return tuple(sorted(chosen))

"""The times of an all-reduce's recent steps, from which it derives its time limits."""

from __future__ import annotations

from collections.abc import Sequence
from statistics import median_low

from msgspec import Struct

MIN_STALL_S = 0.5
STALL_FACTOR = 3.0
"""A backward pass has stalled if it yields no bucket for MIN_STALL_S, and this many times its expected duration."""

TIMED_STEPS = 5
"""The quorum gets the median times of this many steps, because a snapshot's upload can slow one down."""

DECAY = 0.98
"""Per step, of the longest durations from which timeouts are derived."""


class StepTimes(Struct):
    """The times of the recent steps. Snapshots store them as fields of `Exchange`."""

    longest_s: float = 0.0  # longest duration of any step, batch or gradient
    round_s: float = 0.0  # of the latest step
    exchange_s: float = 0.0  # from the quorum to the new weights, when no backward pass holds it up
    overlaps: list[tuple[float, float]] = []  # exchange_s and the ratio of backward to forward time, of recent steps
    slowest_backward_s: float = 0.0  # decaying maximum of the time that a gradient needed after it was counted

    def record_step(
        self, round_s: float, tail_s: float, forward_s: float, backward_s: Sequence[float]
    ) -> dict[str, float]:
        """Record the times of a step.

        Args:
            round_s: Its duration.
            tail_s: The part after the quorum.
            forward_s: The mean time of a gradient until it was counted.
            backward_s: The remaining time of each gradient that was counted at the start of its backward pass.

        Returns:
            The quorum's signals about the overlap; none without `backward_s`.
        """
        self.round_s = round_s
        slowest_s = max(backward_s, default=0.0)
        self.slowest_backward_s = max(slowest_s, DECAY * self.slowest_backward_s)
        self.longest_s *= DECAY
        straggled = tail_s < 2 * slowest_s  # else the network, not a straggler's backward pass, decided the time
        self.exchange_s = max(tail_s - (slowest_s - median_low(backward_s) if straggled else 0.0), 1e-6)
        if not backward_s:
            return {}
        ratio = sum(backward_s) / len(backward_s) / max(forward_s, 1e-6)
        self.overlaps = [*self.overlaps, (self.exchange_s, ratio)][-TIMED_STEPS:]
        self.exchange_s = median_low(exchange_s for exchange_s, _ in self.overlaps)
        return {"remaining_ratio": median_low(ratio for _, ratio in self.overlaps), "exchange_s": self.exchange_s}

    def choose_stall_s(self, forward_s: float) -> float:
        """Return the time after which a backward pass has stalled. A long batch has had a long forward pass."""
        ratio = max(ratio for _, ratio in self.overlaps)
        return max(MIN_STALL_S, STALL_FACTOR * max(self.slowest_backward_s, ratio * forward_s))

"""The few lines that say where a script's time went."""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass
from statistics import fmean

from msgspec.structs import asdict

from ripieno.orchestrator.records.statistics.waiting_causes import RankStep, WaitingTime, attribute_waiting

CHUNK_STEPS = 32
MIN_STEPS = 8
RECENT_STEPS = 3
NOTABLE_SHARE = 0.05
SLOW_SPEED = 0.9
NAMED_RANKS = 4
REBATCH_PAYS = 0.2  # the share of padding, or of waiting for slow ranks and unequal batches


@dataclass
class PlanTotals:
    """Sums over the steps of one way to divide them, in tokens.

    Attributes:
        busy: The ranks' mean predicted time.
        elapsed: The steps' predicted time.
    """

    steps: int = 0
    passes: float = 0.0
    tokens: float = 0.0
    padded: float = 0.0
    busy: float = 0.0
    elapsed: float = 0.0

    @property
    def padding(self) -> float:
        return 1 - self.tokens / self.padded if self.padded else 0.0

    @property
    def waiting(self) -> float:
        return max(0.0, 1 - self.busy / self.elapsed)


class TimeReport:
    """Adds up the waiting that balancing has left. It reports once, and again only for a new largest cause.

    Attributes:
        plain: The sampler's plans. Without `rebatch`, only their padding is known.
        planned: The plans that ran with `rebatch`.
    """

    def __init__(self) -> None:
        self.plain = PlanTotals()
        self.planned = PlanTotals()
        self._has_told_gain = False
        self._chunk: list[Sequence[RankStep]] = []
        self._recent = deque[Sequence[RankStep]](maxlen=RECENT_STEPS)
        self._reported: set[str] = set()
        self._steps = 0
        self._changed_steps = 0
        self._compute_s = 0.0
        self._waiting = WaitingTime()

    def add(self, step: Sequence[RankStep], *, is_changed: bool) -> None:
        self._steps += 1
        self._changed_steps += is_changed
        self._compute_s += fmean(part.compute_s for part in step)
        self._recent.append(step)
        self._chunk.append(step)
        if len(self._chunk) == CHUNK_STEPS:
            self._waiting += attribute_waiting(self._chunk)
            self._chunk = []

    def take_gain(self, *, may_advise: bool) -> list[str]:
        """Return, once, what `rebatch` has removed, or that it would pay."""
        plain = self.plain
        planned = self.planned
        if self._has_told_gain or not (planned.steps or (may_advise and self._steps >= MIN_STEPS)):
            return []
        self._has_told_gain = True
        if planned.steps:
            changes = [
                f"padding from {plain.padding:.0%} to {planned.padding:.0%} of the tokens" if plain.padding else "",
                f"predicted waiting from {plain.waiting:.0%} to {planned.waiting:.0%} of the time",
                f"a rank's passes from {plain.passes / plain.steps:.1f} to {planned.passes / planned.steps:.1f}",
            ]
            return [f"in {planned.steps:,} steps, the plans changed {'; '.join(filter(None, changes))}"]
        if plain.padding >= REBATCH_PAYS:
            return [f"padding to a batch's longest sample is {plain.padding:.0%} of the tokens; try rebatch=True"]
        waiting = self._waiting + attribute_waiting(self._chunk)
        recent_s = sum(fmean(part.compute_s for part in step) for step in self._recent)
        is_still_uneven = _is_uneven(attribute_waiting(self._recent), recent_s)  # the first steps only measure speeds
        if is_still_uneven and _is_uneven(waiting, self._compute_s):
            return ["whole batches are too large to even out the ranks; try rebatch=True"]
        return []

    def take_lines(self, speeds: Sequence[float]) -> list[str]:
        """Return what is worth saying at the end of an epoch, given each rank's speed."""
        if self._steps < MIN_STEPS:
            return []
        waiting = self._waiting + attribute_waiting(self._chunk)
        total_s = self._compute_s + waiting.total_s
        cause = waiting.largest_cause if waiting.total_s >= NOTABLE_SHARE * total_s else ""
        if self._reported and (not cause or cause in self._reported):
            return []
        self._reported.add(cause)
        slow = sorted((speed, rank) for rank, speed in enumerate(speeds) if speed < SLOW_SPEED)[:NAMED_RANKS]
        stragglers = "".join(f"; rank {rank} is {1 / speed:.1f} times slower" for speed, rank in slow)
        shares = ", ".join(
            f"{name.replace('_', ' ')} {time_s / total_s:.0%}" for name, time_s in asdict(waiting).items()
        )
        lines = [
            f"work moved in {self._changed_steps:,} of {self._steps:,} measured steps{stragglers}",
            f"waiting still took {waiting.total_s / total_s:.0%} of the passes' time: {shares}",
        ]
        return [*lines, f"for {cause.replace('_', ' ')}, {waiting.remedy}"] if cause else lines


def _is_uneven(waiting: WaitingTime, compute_s: float) -> bool:
    return waiting.slow_ranks + waiting.unequal_batches >= REBATCH_PAYS * (compute_s + waiting.total_s)

"""Goodput arithmetic on the times at which gradients were computed, applied and lost. Pure."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from random import Random
from statistics import fmean
from typing import NamedTuple

SMOOTHED = 100  # steps over which the loss is averaged
UNDISTURBED_S = 10.0
MARGIN_S = 1.0  # the schedule of kills and the history do not start at quite the same time


class Kill(NamedTuple):
    """A kill at `at_s` after the first gradient. `victim` in [0, 1) selects among the live workers."""

    at_s: float
    victim: float


def schedule_kills(every_s: float, window_s: float, seed: int) -> tuple[Kill, ...]:
    """Schedule one kill per `every_s`, at a random time in the middle half of the period."""
    draw = Random(f"{every_s:g} {seed}")
    return tuple(
        Kill(every_s * (number + 0.25 + draw.random() / 2), draw.random()) for number in range(int(window_s / every_s))
    )


class AppliedGradients(NamedTuple):
    """The number of gradients in the weights from `at_s` on. It falls, with `loss` None, when work is lost."""

    at_s: float
    gradients: int
    loss: float | None


@dataclass(frozen=True, slots=True)
class History:
    """The record of one run.

    Attributes:
        kept: In time order; not empty.
        computed: Gradients finished on all workers during the window.
        window_s: Length of the window, which starts at the first gradient.
        killed: Kills that hit a live worker.
    """

    kept: Sequence[AppliedGradients]
    computed: int
    window_s: float
    killed: int

    @property
    def useful_per_s(self) -> float:
        """Gradients in the weights at the end of the window, per second."""
        return self.kept[-1].gradients / self.window_s

    @property
    def work_goodput(self) -> float:
        """Applied over computed gradients. Gradients that a kill interrupts count in neither."""
        return min(1.0, self.kept[-1].gradients / self.computed)

    def measure_undisturbed_per_s(self, kills: Sequence[Kill]) -> float:
        """Return the gradients per second shortly before the kills, which follows changes in the machine's speed."""
        ends_s = [kill.at_s - MARGIN_S for kill in kills]
        return fmean(self._count_at(end_s) - self._count_at(end_s - UNDISTURBED_S) for end_s in ends_s) / UNDISTURBED_S

    def _count_at(self, at_s: float) -> int:
        return next((entry.gradients for entry in reversed(self.kept) if entry.at_s <= at_s), 0)

    def time_goodput(self, undisturbed_per_s: float) -> float:
        """Return the time that the applied gradients take without failures, over the window."""
        return self.useful_per_s / undisturbed_per_s

    def reached_s(self, loss: float) -> float:
        """Return when the mean loss of the last SMOOTHED applied steps first reached `loss`; NaN if never."""
        steps: list[tuple[int, float]] = []
        for at_s, gradients, latest in self.kept:
            while steps and steps[-1][0] > gradients:
                steps.pop()
            if latest is not None:
                steps.append((gradients, latest))
            if len(steps) >= SMOOTHED and sum(step[1] for step in steps[-SMOOTHED:]) / SMOOTHED <= loss:
                return at_s
        return float("nan")

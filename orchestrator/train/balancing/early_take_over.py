"""The decision that members which are done with their part of a step take over from those that are late.

All members reach it from the same ballots, with arithmetic that gives the same bits on every machine.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from itertools import cycle
from math import inf
from typing import NamedTuple, TypeAlias

from ripieno._shared.ballots import Ballot, Counted, Gradient, LateGradient

MAX_LATE_FACTOR = 3.0
"""A member is late once it has needed `jump_factor` times as long as expected, or this many times."""

MIN_SPEEDUP = 1.25
MIN_GAIN_S = 0.2
"""A take-over discards work, so waiting must be expected to take this many times as long, and this much more."""

FUTILE_FACTOR = 1.5
"""A take-over was futile if it took this many times as long as expected."""

PAUSE_STEPS = (0, 0, 32, 128, 512, 2048)
"""The steps without a take-over after a futile one, by how many more have been futile than not."""

MAX_HELPER_RATIO = 1.5
"""A member that is this many times slower than the fastest one that is done takes nothing over."""


class PartProgress(NamedTuple):
    """A member's progress in its part of a step.

    Attributes:
        costs: Those of its batches, in the order in which it runs them.
        done: The number of those that it has computed.
        kept: The number of those that still count if others take over.
        speed: Its speed in the plan, relative to the other members'.
        jump_factor: See `SpeedEstimate`.
        busy_s: The time from the start of the step until it was done, or until now.
        done_s: Likewise until its latest computed batch, if it is not done.
    """

    costs: Sequence[float]
    done: int
    kept: int
    speed: float
    jump_factor: float
    busy_s: float
    done_s: float = 0.0

    @property
    def is_done(self) -> bool:
        return self.done >= len(self.costs)

    @property
    def begun_cost(self) -> float:
        return sum(self.costs[: self.done + 1])

    @property
    def pace_s(self) -> float:
        """Seconds per unit of cost. A running batch is taken to be no faster than those before it."""
        done_cost = sum(self.costs[: self.done])
        done_pace_s = self.done_s / done_cost if done_cost else 0.0
        return max(done_pace_s, self.busy_s / self.begun_cost if self.begun_cost else 0.0)

    def project_s(self, ended_s: float = 0.0) -> float:
        """Return the time that its whole part would have taken. `ended_s` is when its running batch ended, if known."""
        return self._replace(busy_s=max(self.busy_s, ended_s)).pace_s * sum(self.costs)


def measure_busy_s(ballot: Ballot) -> float:
    """Return the time from the start of the step until this member's last backward pass ended, or until now."""
    if ballot.pending or ballot.busy_s:
        return ballot.elapsed_s
    return max(map(_find_end_s, ballot.ready), default=0.0)


class TakeOverPlan(NamedTuple):
    """The ranks that compute all that is outstanding, the fastest first, and the time that they should need."""

    helpers: list[int]
    extra_s: float


ReadParts: TypeAlias = Callable[[Sequence[Ballot]], Sequence[PartProgress]]
"""Return each rank's progress at a vote, or nothing if it is unknown."""


class EarlyTakeOver:
    """One member's copy of the early take-overs of a process group.

    A member may also be late because of a batch that is longer than its cost says. That batch is then as long on the
    helper, so the take-over was futile, and after repeated ones the next steps have none. It is excused if that helper
    is late in the next step too, since the helper has then become slow.
    """

    def __init__(self) -> None:
        self._step = 0
        self._allowed_from = 0
        self._futile = 0
        self._excuse: tuple[int, int] = (0, 0)  # the step after a futile take-over, and its last helper
        # Of the open step's take-over.
        self._plan: TakeOverPlan | None = None
        self._parts: Sequence[PartProgress] = ()
        self._began_s = 0.0

    @property
    def is_allowed(self) -> bool:
        return self._step >= self._allowed_from or self._step == self._excuse[0]

    def open_step(self, step: int) -> None:
        self._step = step
        self._plan = None
        self._parts = ()

    def decide(self, read_parts: ReadParts, ballots: Sequence[Ballot]) -> bool:
        """Return whether to take over after this vote."""
        if all(ballot.pending or ballot.busy_s for ballot in ballots):
            return False
        parts = read_parts(ballots)
        plan = plan_take_over(parts)
        if plan is None or any(ballots[rank].busy_s for rank in plan.helpers):  # in its last backward pass
            return False
        if self._step == self._excuse[0] and not parts[self._excuse[1]].is_done:
            self._futile -= 1
            self._allowed_from = 0
        if self._step < self._allowed_from:
            return False
        self._plan = plan
        self._parts = parts
        self._began_s = max(ballot.elapsed_s for ballot in ballots)
        return True

    def take_helpers(self) -> Sequence[int]:
        """Return the ranks that take over, only once, since they may stall in turn."""
        if self._plan is None:
            return ()
        helpers = self._plan.helpers
        self._plan = self._plan._replace(helpers=[])
        return helpers

    def project_parts(self, late: Sequence[LateGradient]) -> dict[int, float]:
        """Return the seconds that each rank would have needed for its own part; nothing without a take-over."""
        ended_s = {rank: gradient.ready_s for rank, gradient, _ in late if gradient.step == self._step}
        return {rank: part.project_s(ended_s.get(rank, 0.0)) for rank, part in enumerate(self._parts) if part.costs}

    def close_step(self, counted: Counted) -> None:
        """Judge the step's take-over, if it had one."""
        if self._plan is None or not counted:
            return
        ended_s, last = max((_find_end_s(gradient), rank) for rank, gradient in counted)
        if ended_s - self._began_s > FUTILE_FACTOR * self._plan.extra_s:
            self._futile = min(self._futile + 1, len(PAUSE_STEPS) - 1)
            self._excuse = (self._step + 1, last)
            self._allowed_from = self._step + 1 + PAUSE_STEPS[self._futile]
        else:
            self._futile = max(self._futile - 1, 0)


def plan_take_over(parts: Sequence[PartProgress]) -> TakeOverPlan | None:
    """Return None if waiting is faster. All ranks that are not done must be late, since a take-over stops them all."""
    done = sorted((part.pace_s, rank) for rank, part in enumerate(parts) if part.is_done and part.pace_s > 0)
    pending = [part for part in parts if not part.is_done]
    if not (done and pending):
        return None
    helpers = [rank for pace_s, rank in done if pace_s <= MAX_HELPER_RATIO * done[0][0]]
    typical = parts[helpers[len(helpers) // 2]]
    waits_s = [_predict_wait_s(part, typical) for part in pending]
    extras_s = dict.fromkeys(helpers, 0.0)
    for cost, rank in zip((cost for part in pending for cost in part.costs[part.kept :]), cycle(helpers)):
        extras_s[rank] += cost * parts[rank].pace_s
    extra_s = max(extras_s.values())
    pays = min(waits_s) > 0 and max(waits_s) > MIN_SPEEDUP * extra_s + MIN_GAIN_S
    return TakeOverPlan(helpers, extra_s) if pays else None


def _predict_wait_s(part: PartProgress, typical: PartProgress) -> float:
    """Return the time that a late member still needs, or 0 if it is not late.

    Its running batch is expected to take as much longer as the member is behind, but no more than one batch.
    """
    expected_pace_s = typical.pace_s * max(typical.speed / part.speed, 1.0)
    if part.jump_factor == inf or not part.pace_s > min(part.jump_factor, MAX_LATE_FACTOR) * expected_pace_s:
        return 0.0
    behind_s = (part.pace_s - expected_pace_s) * part.begun_cost
    return min(behind_s, part.pace_s * part.costs[part.done]) + part.pace_s * sum(part.costs[part.done + 1 :])


def _find_end_s(gradient: Gradient) -> float:
    return gradient.ready_s + gradient.metrics.get("backward_s", 0.0)

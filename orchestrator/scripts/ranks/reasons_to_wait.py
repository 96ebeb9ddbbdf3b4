"""The signs that skipping a script's rank would gain nothing, or would change the result."""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from ripieno._shared.ballots import Position, Skipping
from ripieno.orchestrator.scripts.ranks.rank_state import RankState, format_ranks

STREAK = 4
FULL_STEPS = 200
"""After a rank has failed to catch up STREAK times in a row, FULL_STEPS steps wait for all. It doubles each time."""


class Reason(NamedTuple):
    """Why a step waits for all ranks.

    Attributes:
        why: For the step's record. It is equal on all ranks.
        warning: What this rank tells the user, if anything.
    """

    why: str
    warning: str = ""


class ReasonsToWait:
    """Watches the steps of one process group. Every rank runs a copy on the same ballots, so all copies agree.

    Args:
        is_automatic: The quorum is to choose what is fastest. A fixed number of gradients is kept while it is possible.
    """

    def __init__(self, state: RankState, *, is_automatic: bool) -> None:
        self._state = state
        self._is_automatic = is_automatic
        self._collectives: deque[int] = deque(maxlen=STREAK)
        self._held = 0
        self._lags: dict[int, tuple[int, int]] = {}  # by rank: the latest step that it has applied, and its lag then
        self._growth = Counter[int]()  # by rank: its iterations in a row after which it was further behind
        self._full_steps = FULL_STEPS
        self._full_until = 0
        self._slow = ""

    def find(self, step: int, positions: Mapping[int, Position], lagging: Sequence[int]) -> Reason | None:
        """Return why this step should wait for all ranks, or None. Call it in every step.

        Args:
            lagging: The ranks that were too far behind for the step to begin at once.
        """
        self._collectives.append(max(position.collectives for position in positions.values()))
        self._watch_lags(step, positions, lagging)
        is_told = self._state.position.skipping is Skipping.WRONG and not self._state.obstacle
        is_first = self._state.rank == min(positions) and not is_told
        levels = {rank: position.skipping for rank, position in positions.items()}
        if self._is_automatic and Skipping.REHEARSED in levels.values():
            return Reason("the first steps rehearse what skipping a rank needs")
        if len(set(self._collectives)) == STREAK:
            warning = (
                f"no straggler is skipped, because {self._state.collective_line} calls a collective in every step. "
                "If that is your own call, make it less often, or get a mean for logging from `model.mean`"
            )
            return Reason("the script calls a collective in every step", warning if is_first else "")
        refused = {Skipping.WRONG, Skipping.COSTLY} if self._is_automatic else {Skipping.WRONG}
        if ranks := [rank for rank, level in levels.items() if level in refused]:
            warning = f"no straggler is skipped, because {self._state.obstacle}"
            is_speaker = self._state.rank == min(ranks) and not is_told
            return Reason("a skipped rank would have to run the model anyway", warning if is_speaker else "")
        if step < self._full_until:
            why = f"the missed iterations of {self._slow} take longer than the others' steps"
            warning = (
                f"steps wait for all ranks, because {why}. To skip the loop's body too, iterate with `balance`, or "
                "pass `catch_up` to `share`"
            )
            return Reason(why, warning if is_first else "")
        return None

    def _watch_lags(self, step: int, positions: Mapping[int, Position], lagging: Sequence[int]) -> None:
        self._held = self._held + 1 if lagging else 0
        for rank, position in positions.items():
            applied, lag = self._lags.get(rank, (-1, 0))
            if position.applied != applied:
                self._lags[rank] = position.applied, step - position.applied
                self._growth[rank] = self._growth[rank] + 1 if step - position.applied > max(lag, 2) else 0
        falling_behind = [rank for rank in positions if self._growth[rank] >= STREAK and self._is_automatic]
        slow = lagging if self._held >= STREAK else falling_behind
        if slow and step >= self._full_until:
            self._full_until = step + self._full_steps
            self._full_steps *= 2
            self._slow = format_ranks(slow)

"""The signs that a script's ranks wait for each other anyway, so that skipping one would only waste its gradient."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Sequence

from ripieno.ballots import Position
from ripieno.orchestrator.own_loop.rank_state import format_ranks

STREAK = 4
FULL_STEPS = 200
"""After STREAK steps in a row had to wait for a skipped rank anyway, FULL_STEPS steps wait for all ranks."""


class ReasonsToWait:
    """Watches the steps of one process group. Every rank runs a copy on the same ballots, so all copies agree."""

    def __init__(self) -> None:
        self._collectives: deque[int] = deque(maxlen=STREAK)
        self._held = 0
        self._full_until = 0
        self._slow = ""

    def find(self, step: int, positions: Iterable[Position], lagging: Sequence[int]) -> str:
        """Return why this step should wait for all ranks, or "". Call it in every step.

        Args:
            lagging: The ranks that were too far behind for the step to begin at once.
        """
        self._collectives.append(max(position.collectives for position in positions))
        self._held = self._held + 1 if lagging else 0
        if self._held >= STREAK:
            self._full_until = step + FULL_STEPS
            self._slow = format_ranks(lagging)
        if len(set(self._collectives)) == STREAK:
            return (
                "no straggler is skipped, because the script calls a collective in every step; call it less often, "
                "or use `model.log`"
            )
        if step < self._full_until:
            return (
                f"steps wait for {self._slow}, because the delay is outside the model and the shared loader; to skip "
                "the whole loop body, pass `catch_up` to `model.share`"
            )
        return ""

"""A rank's finding on whether it may be skipped, which the other ranks read in its ballots."""

from __future__ import annotations

from torch import nn

from ripieno._shared.ballots import Skipping
from ripieno.orchestrator.scripts.ranks.rank_state import RankState
from ripieno.orchestrator.scripts.script_lines import find_line
from ripieno.orchestrator.scripts.untrained_tensors import ChangeWatch, list_frozen_parameters

REHEARSED_STEPS = 3
WATCHED_STEP = 2  # in the first, a forward pass may fill its caches


class SkipStatus:
    """Writes `Position.skipping` and `RankState.obstacle`, on the script's thread.

    Attributes:
        steps: Those that this process has begun.
    """

    def __init__(self, state: RankState, *, may_skip: bool) -> None:
        self.steps = 0
        self._state = state
        self._may_skip = may_skip
        self._frozen: ChangeWatch | None = None
        self._has_watched = False
        state.position.skipping = Skipping.REHEARSED if may_skip else Skipping.CHEAP

    @property
    def is_rehearsing(self) -> bool:
        return self._may_skip and self.steps <= REHEARSED_STEPS

    @property
    def is_cheap(self) -> bool:
        """True while the quorum may skip this rank, and nothing speaks against that."""
        return self._may_skip and self._state.position.skipping <= Skipping.REHEARSED

    def begin_step(self) -> None:
        self.steps += 1
        if not self.is_rehearsing and self._state.position.skipping is Skipping.REHEARSED:
            self._state.position.skipping = Skipping.CHEAP

    def begin_forward(self, model: nn.Module) -> None:
        if self._may_skip and self.steps == WATCHED_STEP and not self._has_watched:
            self._has_watched = True
            self._frozen = ChangeWatch(model, list_frozen_parameters)

    def end_forward(self) -> None:
        if self._frozen is not None and (name := self._frozen.find_changed()):
            self.forbid(
                f"the forward pass at {find_line()} changes the frozen parameter `{name}`, so every rank must run it. "
                "Update it after `optimizer.step()`"
            )
        self._frozen = None

    def discourage(self, reason: str) -> None:
        """Make a dynamic quorum wait for all ranks, since skipping one would save no time."""
        if self.is_cheap:
            self._state.obstacle = reason
            self._state.position.skipping = Skipping.COSTLY

    def forbid(self, reason: str) -> None:
        """Make all steps wait for all ranks, whatever the quorum, since skipping one would change the result.

        Args:
            reason: For the warning. It is empty if the user has been told.
        """
        if self._state.position.skipping is not Skipping.WRONG:
            self._state.obstacle = reason
            self._state.position.skipping = Skipping.WRONG

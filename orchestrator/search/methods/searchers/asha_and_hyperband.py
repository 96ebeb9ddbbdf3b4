"""`asha`: asynchronous successive halving. `hyperband`: the same in brackets with different minimum budgets."""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta

from ripieno.orchestrator.search.methods.samplers import SAMPLERS, Propose, Startup
from ripieno.orchestrator.search.methods.searcher_interface import Scope
from ripieno.orchestrator.search.methods.successive_halving_brackets import Brackets, Eta


class Asha(Brackets):
    """Asynchronous successive halving: the best trials are promoted to longer budgets, and no worker waits.

    `Brackets` with a single bracket; η is eta.

    Source: Li et al. 2020, arXiv:1810.05934, algorithm 2. Ours: ties go to the earlier trial.
    """

    def __init__(
        self,
        scope: Scope,
        eta: Eta = 3.0,
        first: Annotated[
            float | None,
            Meta(
                gt=0,
                le=1e6,
                description="number of epochs before trials are first compared. Default: search.epochs / eta², where "
                "`eta` is the reduction factor. That default gives three training lengths (rungs)",
            ),
        ] = None,
        propose: Propose = "evenly",
        startup: Startup = 10,
    ) -> None:
        lowest = scope.epochs / eta**2 if first is None else first
        super().__init__(scope, eta, [lowest], [1.0], SAMPLERS[propose](startup), startup)


class Hyperband(Brackets):
    """ASHA in several brackets, so that slow starters are not all stopped early.

    Bracket s = S, …, 1, 0 starts its trials with epochs·η^-s and gets a share of the trials proportional to
    (S+1)/(s+1)·η^s.

    η is eta and S + 1 is brackets. With `propose: tpe` this is BOHB.
    Source: Li et al. 2018, arXiv:1603.06560; Falkner et al. 2018, arXiv:1807.01774. Ours: the brackets run
        concurrently, and each promotes like `asha`.
    """

    def __init__(
        self,
        scope: Scope,
        eta: Eta = 3.0,
        brackets: Annotated[
            int,
            Meta(
                ge=2,
                le=20,
                description="number of Hyperband brackets (runs of successive halving). The first bracket can stop "
                "trials at epoch search.epochs / eta^(brackets - 1), where `eta` is the reduction factor. The last "
                "bracket trains every trial for all of search.epochs",
            ),
        ] = 3,
        propose: Propose = "evenly",
        startup: Startup = 10,
    ) -> None:
        super().__init__(scope, eta, *plan_brackets(scope.epochs, eta, brackets), SAMPLERS[propose](startup), startup)


def plan_brackets(epochs: float, eta: float, brackets: int) -> tuple[list[float], list[float]]:
    """Return the epochs of each bracket's lowest rung, and its relative number of trials."""
    halvings = range(brackets - 1, -1, -1)
    return [epochs / eta**number for number in halvings], [brackets / (number + 1) * eta**number for number in halvings]

"""`hyperband`: halving in several brackets, for nobody knows how early a poor trial shows; none of them waits."""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta

from orchestrator.searching.brackets import Brackets
from orchestrator.searching.draws import PROPOSE, Propose
from orchestrator.searching.learnt import Startup
from orchestrator.searching.rungs import Eta
from orchestrator.searching.searcher import Scope


class Hyperband(Brackets):
    """ASHA in several brackets, so that those who learn slowly have their chance, too.

    Bracket s = S, …, 1, 0 begins its trials with epochs·η^-s, and has (S+1)/(s+1)·η^s parts of them.

    η is eta, S + 1 is brackets. With `propose: tpe` it is BOHB.
    Source: Li et al. 2018, arXiv:1603.06560; Falkner et al. 2018, arXiv:1807.01774. Ours: brackets go on side by side,
        and each halves as `asha` does.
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
                description="number of brackets; the first starts trials at epochs / eta^(brackets - 1), the last at "
                "all epochs",
            ),
        ] = 3,
        propose: Propose = "evenly",
        startup: Startup = 10,
    ) -> None:
        halvings = range(brackets - 1, -1, -1)
        firsts = [scope.epochs / eta**number for number in halvings]
        shares = [brackets / (number + 1) * eta**number for number in halvings]
        super().__init__(scope, eta, firsts, shares, PROPOSE[propose](startup), startup)

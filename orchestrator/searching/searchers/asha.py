"""`asha`: asynchronous successive halving."""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta

from ripieno.orchestrator.searching.model_based_sampler import Startup
from ripieno.orchestrator.searching.samplers import SAMPLERS, Propose
from ripieno.orchestrator.searching.searcher_interface import Scope
from ripieno.orchestrator.searching.successive_halving_brackets import Brackets, Eta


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

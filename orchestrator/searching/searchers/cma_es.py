"""`cma_es`: a normal distribution that follows the better trials."""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta

from orchestrator.searching.evolution import Evolution
from orchestrator.searching.searcher import Scope
from orchestrator.searching.whole_budget import WholeBudget


class CmaEs(WholeBudget):
    """A normal distribution moves to where trials do well, and takes their shape.

    See `Evolution`.
    """

    def __init__(
        self,
        scope: Scope,
        population: Annotated[
            int | None,
            Meta(ge=4, le=10_000, description="trials per generation; null: 4 to 15, depending on the space"),
        ] = None,
    ) -> None:
        super().__init__(scope, Evolution(population))

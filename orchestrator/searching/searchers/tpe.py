"""`tpe`: draws where the good trials so far lie dense and the others do not."""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta

from orchestrator.searching.draws import CANDIDATES, tpe
from orchestrator.searching.learnt import Startup
from orchestrator.searching.searcher import Scope
from orchestrator.searching.whole_budget import WholeBudget


class Tpe(WholeBudget):
    """Draws near the trials that did well and away from the others.

    See `draws.tpe`.
    """

    def __init__(
        self,
        scope: Scope,
        startup: Startup = 10,
        candidates: Annotated[
            int, Meta(ge=1, le=10_000, description="number of candidates sampled for each suggestion")
        ] = CANDIDATES,
    ) -> None:
        super().__init__(scope, tpe(startup, candidates))

"""The `bell` quorum: once some workers finish their local steps, the others return partial results."""

from __future__ import annotations

from dataclasses import dataclass
from math import ceil
from typing import Annotated, ClassVar

from msgspec import Meta

from ripieno.orchestrator.engine.core.messages import Decision, Evidence
from ripieno.orchestrator.engine.core.quorum_config_requirements import Need

CLOSE = 1e-9  # relative tolerance for rounding errors in part * n


@dataclass(frozen=True, slots=True)
class Bell:
    """Wait for a fraction of the workers, then collect the steps that the others have finished, so none is late.

    Source: ours. Decoupled DiLoCo, arXiv:2604.21428, uses a quorum with an adaptive grace period instead.
    """

    needs: ClassVar = frozenset({Need.PARTS, Need.ONE_EACH})

    part: Annotated[
        float,
        Meta(
            gt=0,
            le=1,
            description="fraction of the workers that must finish all their local steps. The other workers then stop "
            "early and send their updates so far",
        ),
    ] = 0.5

    def __post_init__(self) -> None:
        if not 0 < self.part <= 1:
            raise ValueError(f"quorum.bell.part is {self.part}, but must be above 0 and at most 1")

    def decide(self, evidence: Evidence) -> Decision:
        n = evidence.present
        k = max(1, ceil(self.part * n * (1 - CLOSE)))
        others = f", then the other {n - k} stop early" if k < n else ""
        return Decision(k, f"{k} finish their local steps{others}", rings=True)

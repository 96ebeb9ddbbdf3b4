"""`bell`: some have done all of their steps, and all others are asked for those that they have."""

from __future__ import annotations

from dataclasses import dataclass
from math import ceil
from typing import Annotated, ClassVar

from msgspec import Meta

from orchestrator.core.records import Decision, Evidence
from orchestrator.quorum.needs import Need

CLOSE = 1e-9  # relative: what rounding can make of a part


@dataclass(frozen=True, slots=True)
class Bell:
    """Wait for a part of the workers, then take from each of the others what it has done by then: nobody is late.

    Source: ours. Decoupled DiLoCo, arXiv:2604.21428, has a quorum and an adaptive time of grace instead.
    """

    needs: ClassVar = frozenset({Need.PARTS, Need.ONE_EACH})

    part: Annotated[
        float,
        Meta(
            gt=0,
            le=1,
            description="fraction of workers that must finish all their steps before the others report partial results",
        ),
    ] = 0.5

    def __post_init__(self) -> None:
        if not 0 < self.part <= 1:
            raise ValueError(f"bell needs a part above 0 and up to 1, not {self.part}")

    def decide(self, evidence: Evidence) -> Decision:
        n = evidence.present
        k = max(1, ceil(self.part * n * (1 - CLOSE)))
        others = f", then for what the other {n - k} have done by then" if k < n else ""
        return Decision(k, f"{k} of {n} with all of their steps{others}", rings=True)

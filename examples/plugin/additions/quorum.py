"""A quorum, the rule for how many gradients a step waits for: `train: {quorum: half}` or `{half: {more: 2}}`."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated

from msgspec import Meta

from ripieno.extending import Decision, Evidence


@dataclass(frozen=True, slots=True)
class Half:
    """Wait for half of the workers, plus `more`."""

    more: Annotated[int, Meta(ge=0, le=100, description="results beyond half")] = 0

    def decide(self, evidence: Evidence) -> Decision:
        return Decision(min((evidence.present + 1) // 2 + self.more, evidence.present), "half of the workers")

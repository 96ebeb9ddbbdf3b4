"""Quorum wrappers that add a round deadline, or enforce the strategy's minimum number of results."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

from ripieno.orchestrator.engine.core.messages import Decision, Evidence

if TYPE_CHECKING:
    from ripieno.orchestrator.engine.core.engine_interfaces import Quorum

MIN_RESULTS = "fewest"
"""The signal that holds the strategy's minimum number of results, >= 1."""


@dataclass(frozen=True, slots=True)
class Deadline:
    """A quorum whose rounds close at the latest `seconds` > 0 after they open.

    Attributes:
        at_least: Minimum number of results, >= 1. With fewer, the round continues past the deadline.
    """

    policy: Quorum
    seconds: float
    at_least: int = 1

    def decide(self, evidence: Evidence) -> Decision:
        decision = self.policy.decide(evidence)
        deadline_s = max(evidence.opened_s + self.seconds, evidence.now_s)
        at_least = min(self.at_least, decision.wait_for)
        return decision._replace(deadline_s=deadline_s, at_least=at_least, strict=True)


@dataclass(frozen=True, slots=True)
class MinimumResults:
    """A quorum that waits for at least the MIN_RESULTS signal, even past a deadline, if enough workers are present."""

    policy: Quorum

    def decide(self, evidence: Evidence) -> Decision:
        decision = self.policy.decide(evidence)
        minimum = min(int(evidence.signals[MIN_RESULTS]), evidence.present)
        return decision._replace(wait_for=max(decision.wait_for, minimum), at_least=max(decision.at_least, minimum))

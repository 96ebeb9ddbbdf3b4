"""The quorums that wait for a fixed number of results: `static` for k, `full` for all and `first` for one."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated, ClassVar

from msgspec import Meta

from ripieno.orchestrator.engine.core.messages import Decision, Evidence
from ripieno.orchestrator.engine.core.quorum_config_requirements import Need


@dataclass(frozen=True, slots=True)
class Static:
    """Wait for k >= 1 results, or for all if fewer workers are present. The other workers are backups.

    Source: Chen et al. 2016, arXiv:1604.00981, where k = 96 of 100 was best for Inception on ImageNet.
    """

    k: Annotated[
        int,
        Meta(
            ge=1,
            le=10_000,
            description="number of gradients that each optimizer step waits for, or of client updates that each "
            "federated round waits for. At most the number computed per step or round",
        ),
    ]

    def __post_init__(self) -> None:
        if self.k < 1:
            raise ValueError(f"static needs k >= 1, got k = {self.k}")

    def decide(self, evidence: Evidence) -> Decision:
        if evidence.present < self.k:
            return Decision(evidence.present, f"static k = {self.k}, but only {evidence.present} present")
        return Decision(self.k, f"static k = {self.k} of {evidence.present} present")


@dataclass(frozen=True, slots=True)
class Full:
    """Wait for every connected worker: plain synchronous SGD, as fast as the slowest worker."""

    def decide(self, evidence: Evidence) -> Decision:
        return Decision(evidence.present, f"all {evidence.present} present")


@dataclass(frozen=True, slots=True)
class First:
    """Wait for a single result. Used by asynchronous strategies, which process results as they arrive."""

    needs: ClassVar = frozenset({Need.NO_ROUNDS})

    def decide(self, evidence: Evidence) -> Decision:
        return Decision(1, "each result is used as soon as it arrives")

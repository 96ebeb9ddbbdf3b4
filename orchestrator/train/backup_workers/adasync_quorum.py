"""The `adasync` quorum: wait for more results as the loss falls."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from math import ceil, sqrt
from typing import Annotated, Any, ClassVar, cast

from msgspec import Meta

from ripieno.orchestrator.engine.core.messages import Decision, Evidence
from ripieno.orchestrator.engine.core.quorum_config_requirements import Need
from ripieno.orchestrator.train.backup_workers.loss_and_gradient_norms import get_finite_signal

SMOOTHING = 0.1


@dataclass(frozen=True, slots=True)
class AdaSync:
    """Wait for k = min(n, ⌈k0·√(F0/F)⌉), where F is the loss's moving average (factor 0.1) and F0 the first loss.

    This minimizes 2F·T(k)/(ηΔ) + LηV/k for T(k) ∝ k. It ignores timings, so it is a poor choice when workers are
    equally fast or the learning rate grows with k, and it stays at k0 if the loss has a large irreducible part. It
    waits for all workers before the first loss and when F is not positive.

    Source: Dutta et al., "Slow and stale gradients can win the race" (AdaSync), the square-root form.
    """

    needs: ClassVar = frozenset({Need.STEPS})
    discards_freely: ClassVar = True

    k0: Annotated[
        int,
        Meta(
            ge=1,
            le=10_000,
            description="number of gradients that each optimizer step waits for at the start of training. The number "
            "grows as the loss falls",
        ),
    ] = 1

    def __post_init__(self) -> None:
        if self.k0 < 1:
            raise ValueError(f"adasync needs k0 >= 1, got k0 = {self.k0}")

    def decide(self, evidence: Evidence) -> Decision:
        n = evidence.present
        past = cast(Mapping[str, Any], evidence.memory or {"round": None, "first": None, "loss": None})
        first, smoothed = past["first"], past["loss"]
        loss = get_finite_signal(evidence.signals, "loss") if past["round"] != evidence.round else None
        if loss is not None:
            first = loss if first is None else first
            smoothed = loss if smoothed is None else smoothed + SMOOTHING * (loss - smoothed)
        memory = {"round": evidence.round, "first": first, "loss": smoothed}
        if smoothed is None:
            return Decision(n, "no statistics yet: no loss has been reported", memory=memory)
        if smoothed <= 0 or first <= 0:
            return Decision(n, f"adasync needs a positive loss, got {smoothed:.3g}", memory=memory)
        target = self.k0 * sqrt(first / smoothed)
        k = n if target >= n else max(ceil(target - 1e-9), 1)
        why = (
            "the quorum grows as the loss falls: initial quorum·√(first loss/current loss); "
            f"{self.k0}·√({first:.3g}/{smoothed:.3g}) = {target:.3g}"
        )
        return Decision(k, why, memory=memory)

"""An aggregation rule with per-client state: `federate: {aggregation: fedadmm}`."""

from __future__ import annotations

from typing import TYPE_CHECKING, Annotated

from msgspec import Meta

from ripieno.extending import AggregationResult, ClientRound, Cohort, ProxyData, Rule

if TYPE_CHECKING:
    from torch import Tensor


class FedAdmm(Rule, frozen=True):
    """Consensus ADMM: each client keeps a dual variable that pulls its optimum toward the global model."""

    rho: Annotated[float, Meta(gt=0, le=1000, description="weight of the quadratic penalty")] = 0.1

    def get_proximal(self) -> float:
        return self.rho

    def correct_gradient(self, client: ClientRound) -> Tensor:
        return client.state

    def update_client_state(self, client: ClientRound, trained: Tensor, reach: float | None) -> Tensor:
        return client.state + self.rho * (trained - client.weights)

    def combine(self, cohort: Cohort, proxy: ProxyData) -> AggregationResult:
        import torch

        weights = {}
        for name, first in cohort.updates[0].weights.items():
            stacked = torch.stack([update.weights[name] for update in cohort.updates])
            weights[name] = stacked.mean(0) if first.is_floating_point() else first.clone()
        duals = torch.stack([update.state["parameters"] for update in cohort.updates])
        weights["parameters"] += duals.mean(0) / self.rho
        return AggregationResult(weights, {}, {})

"""An aggregation rule: `federate: {aggregation: halfway}`. torch is imported late, so that specs load without it."""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta

from ripieno.extending import AggregationResult, Cohort, ProxyData, Rule


class Halfway(Rule, frozen=True):
    """Move the model toward the clients' coordinate-wise median. Integer tensors come from the first client.

    Source: Yin et al. 2018, arXiv:1803.01498.
    """

    share: Annotated[float, Meta(gt=0, le=1, description="fraction of the distance to the median")] = 1.0

    def combine(self, cohort: Cohort, proxy: ProxyData) -> AggregationResult:
        import torch

        weights = {}
        for name, current in cohort.weights.items():
            stacked = torch.stack([update.weights[name] for update in cohort.updates])
            weights[name] = (
                current.lerp(stacked.median(dim=0).values, self.share)
                if current.is_floating_point()
                else stacked[0].clone()
            )
        return AggregationResult(weights, {}, {"share": self.share})

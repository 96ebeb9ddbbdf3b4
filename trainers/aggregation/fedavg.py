"""FedAvg: the sample-weighted mean of the client models."""

from __future__ import annotations

from typing import TYPE_CHECKING, Annotated, ClassVar

from msgspec import Meta

from ripieno.trainers.aggregation.aggregation_rule_interface import AggregationResult, Cohort, ProxyData, Rule

if TYPE_CHECKING:
    from ripieno.trainers.tensors.safetensors_encoding import Tensors


class FedAvg(Rule, frozen=True):
    """The mean of the client models, weighted by sample count.

    w ← Σᵢ λᵢ·wᵢ with λᵢ = nᵢ / Σⱼ nⱼ, where nᵢ is the weight of client i.

    Exact: sums in float64 in work ID order; a single client's model is returned bit for bit.
    Source: McMahan et al. 2017, arXiv:1602.05629, algorithm 1.
    """

    of_mean: ClassVar[bool] = True

    def combine(self, cohort: Cohort, proxy: ProxyData) -> AggregationResult:
        return AggregationResult(average_cohort(cohort), {}, {})


class FedProx(FedAvg, frozen=True):
    """FedAvg with a proximal term, which keeps each client near the global model.

    Source: Li et al. 2020, arXiv:1812.06127.
    """

    mu: Annotated[float, Meta(ge=0, le=1e6, description="weight of the proximal term")] = 0.01

    def get_proximal(self) -> float:
        return self.mu


def average_cohort(cohort: Cohort) -> Tensors:
    """Return the weighted mean, which learned rules use as their starting point and fallback."""
    from ripieno.trainers.aggregation.model_averaging import average_models
    from ripieno.trainers.weights.flat_parameter_layout import PARAMETERS

    models = [update.weights for update in cohort.updates]
    return average_models(models, [update.weight for update in cohort.updates], cohort.weights[PARAMETERS].device)

"""FedNova: normalized averaging, so that clients with more local steps do not count more."""

from __future__ import annotations

from typing import TYPE_CHECKING, ClassVar

from ripieno.trainers.aggregation.aggregation_rule_interface import AggregationResult, Cohort, ProxyData, Rule
from ripieno.trainers.aggregation.fedavg import average_cohort

if TYPE_CHECKING:
    from ripieno.trainers.tensors.safetensors_encoding import Tensors


class FedNova(Rule, frozen=True):
    """The clients' mean normalized update, scaled by the effective number of local steps.

    w ← w + τ·Σᵢ pᵢ·(yᵢ - w)/aᵢ with pᵢ = nᵢ / Σⱼ nⱼ and τ = Σᵢ pᵢ·aᵢ. aᵢ is the distance that client i's steps would
    cover along a constant unit gradient; with momentum it exceeds the step count.

    Exact: equal aᵢ give FedAvg bit for bit.
    Source: Wang et al. 2020, arXiv:2007.07481, equation 6.
    """

    follows_weights: ClassVar[bool] = True

    def combine(self, cohort: Cohort, proxy: ProxyData) -> AggregationResult:
        reaches = [update.reach for update in cohort.updates]
        return AggregationResult(
            average_cohort(cohort) if len(set(reaches)) == 1 else _average_normalized(cohort, reaches), {}, {}
        )


def _average_normalized(cohort: Cohort, reaches: list[float]) -> Tensors:
    from ripieno.trainers.aggregation.model_averaging import add_mean_buffers
    from ripieno.trainers.tensors.deterministic_sums import weighted_sum
    from ripieno.trainers.weights.flat_parameter_layout import PARAMETERS

    samples = [update.weight for update in cohort.updates]
    models = [update.weights for update in cohort.updates]
    scale = sum(count * reach for count, reach in zip(samples, reaches, strict=True)) / sum(samples) ** 2
    factors = [scale * count / reach for count, reach in zip(samples, reaches, strict=True)]
    flats = [cohort.weights[PARAMETERS], *(model[PARAMETERS] for model in models)]
    return add_mean_buffers(weighted_sum(flats, [1 - sum(factors), *factors]), models, samples)

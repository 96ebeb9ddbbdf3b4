"""FedDyn: dynamic regularization that aligns the clients' local optima with the global one."""

from __future__ import annotations

from typing import TYPE_CHECKING, Annotated, ClassVar

from msgspec import Meta

from ripieno.trainers.aggregation.aggregation_rule_interface import (
    AggregationResult,
    ClientRound,
    Cohort,
    Control,
    ProxyData,
    Rule,
)

if TYPE_CHECKING:
    from torch import Tensor


class FedDyn(Rule, frozen=True):
    """Dynamic regularization that aligns the clients' local optima with the global one.

    h ← h - (α/N)·Σᵢ (yᵢ - w) over the responding clients out of N, and w ← mean(yᵢ) - h/α. On the client,
    α·(y - w) - hᵢ is added to the gradients, and then hᵢ ← hᵢ - α·(yᵢ - w).

    Holds: h is the mean of all N clients' hᵢ up to rounding, for any participation; a fixed point is the global
    optimum.
    State: {"parameters": h}.
    Source: Acar et al. 2021, arXiv:2111.04263, algorithm 1.
    """

    control: ClassVar[Control] = "feddyn"

    alpha: Annotated[
        float, Meta(gt=0, le=1e6, description="strength of the regularizer that keeps clients near the global model")
    ] = 0.1

    def combine(self, cohort: Cohort, proxy: ProxyData) -> AggregationResult:
        from ripieno.trainers.aggregation.model_averaging import add_mean_buffers
        from ripieno.trainers.tensors.deterministic_sums import weighted_sum
        from ripieno.trainers.weights.flat_parameter_layout import PARAMETERS

        models, count = [update.weights for update in cohort.updates], len(cohort.updates)
        flats = [model[PARAMETERS] for model in models]
        before = [value[PARAMETERS] for value in (cohort.state,) if value]
        share = self.alpha / cohort.population
        corrected = weighted_sum(
            [*before, cohort.weights[PARAMETERS], *flats], [1.0] * len(before) + [share * count] + [-share] * count
        )
        weights = weighted_sum([*flats, corrected], [1.0 / count] * count + [-1.0 / self.alpha])
        return AggregationResult(add_mean_buffers(weights, models, [1.0] * count), {PARAMETERS: corrected}, {})

    def get_proximal(self) -> float:
        return self.alpha

    def correct_gradient(self, client: ClientRound) -> Tensor:
        return 0.0 - client.state

    def update_client_state(self, client: ClientRound, trained: Tensor, reach: float | None) -> Tensor:
        from ripieno.trainers.tensors.deterministic_sums import weighted_sum

        return weighted_sum([client.weights, trained, client.state], [self.alpha, -self.alpha, 1.0])

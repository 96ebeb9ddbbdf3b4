"""SCAFFOLD: control variates that correct client drift on non-IID data."""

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


class Scaffold(Rule, frozen=True):
    """Server and client control variates that correct client drift.

    w ← w + η·mean(yᵢ - w) and c ← c + (1/N)·Σᵢ (cᵢ⁺ - cᵢ), over the responding clients out of N. All means are
    unweighted. A client adds c - cᵢ to its gradients, and then sets cᵢ ← cᵢ - c + (w - yᵢ)/reach.

    Exact: with η = 1 the result equals FedAvg with equal sample counts, bit for bit.
    Holds: c is the mean of all N client control variates up to rounding, for any participation.
    State: {"parameters": c}.
    Source: Karimireddy et al. 2020, arXiv:1910.06378, option II.
    """

    control: ClassVar[Control] = "scaffold"
    needs_sgd: ClassVar[bool] = True

    server_lr: Annotated[
        float, Meta(gt=0, le=1e6, description="learning rate with which the server applies the mean client update")
    ] = 1.0

    def combine(self, cohort: Cohort, proxy: ProxyData) -> AggregationResult:
        from ripieno.trainers.aggregation.model_averaging import add_mean_buffers
        from ripieno.trainers.tensors.deterministic_sums import weighted_sum
        from ripieno.trainers.weights.flat_parameter_layout import PARAMETERS

        updates = cohort.updates
        models, equal = [update.weights for update in updates], [1.0] * len(updates)
        flats = [model[PARAMETERS] for model in models]
        if self.server_lr != 1.0:
            flats.append(cohort.weights[PARAMETERS])
        factors = [self.server_lr / len(models)] * len(models) + [1.0 - self.server_lr] * (len(flats) - len(models))
        weights = add_mean_buffers(weighted_sum(flats, factors), models, equal)
        control = [value[PARAMETERS] for value in (cohort.state,) if value]
        after = [update.state[PARAMETERS] for update in updates]
        before = [update.state_before[PARAMETERS] for update in updates if update.state_before]
        share = 1.0 / cohort.population
        shares = [1.0] * len(control) + [share] * len(after) + [-share] * len(before)
        return AggregationResult(weights, {PARAMETERS: weighted_sum([*control, *after, *before], shares)}, {})

    def correct_gradient(self, client: ClientRound) -> Tensor:
        return client.server.get("parameters", 0.0) - client.state

    def update_client_state(self, client: ClientRound, trained: Tensor, reach: float | None) -> Tensor:
        from ripieno.trainers.tensors.deterministic_sums import weighted_sum

        if not reach:  # the schedule set the learning rate to 0
            return client.state
        return weighted_sum([client.weights, trained, self.correct_gradient(client)], [1 / reach, -1 / reach, -1.0])

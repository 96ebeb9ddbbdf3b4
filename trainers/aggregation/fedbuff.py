"""FedBuff: asynchronous aggregation of buffered updates, with stale updates down-weighted."""

from __future__ import annotations

from math import sqrt
from typing import Annotated, ClassVar

from msgspec import Meta

from ripieno.trainers.aggregation.aggregation_rule_interface import AggregationResult, Cohort, ProxyData, Rule


class FedBuff(Rule, frozen=True):
    """Asynchronous aggregation: step whenever the buffer is full, down-weighting stale updates.

    w ← w + η·(1/M)·Σᵢ (yᵢ - w at version vᵢ) / √(1 + staleness), over the M buffered updates. Dividing by M rather than
    by the sum of the factors shortens the step when all updates are stale. Floating-point buffers are the clients'
    mean, weighted by 1/√(1 + staleness).

    Exact: with η = 1 and no staleness, this is the unweighted mean of the client models, bit for bit.
    Source: Nguyen et al. 2022, arXiv:2106.06639, without its differential privacy.
    """

    is_buffered: ClassVar[bool] = True

    buffer: Annotated[
        int,
        Meta(
            ge=1,
            le=1_000_000,
            description="number of client updates that the server collects before it updates the global model",
        ),
    ] = 10
    server_lr: Annotated[float, Meta(gt=0, le=1e6, description="server learning rate")] = 1.0
    max_staleness: Annotated[
        int,
        Meta(
            ge=0,
            le=1_000_000_000,
            description="a client's update is dropped if the global model was updated more than this many times while "
            "the client trained",
        ),
    ] = 20

    def combine(self, cohort: Cohort, proxy: ProxyData) -> AggregationResult:
        from ripieno.trainers.aggregation.model_averaging import add_mean_buffers, average_models
        from ripieno.trainers.tensors.deterministic_sums import weighted_sum
        from ripieno.trainers.weights.flat_parameter_layout import PARAMETERS

        updates = cohort.updates
        models = [update.weights for update in updates]
        factors = [1.0 / sqrt(1.0 + update.staleness) for update in updates]
        staleness = {"staleness": sum(update.staleness for update in updates) / len(updates)}
        if self.server_lr == 1.0 and not any(update.staleness for update in updates):
            return AggregationResult(average_models(models, factors), {}, staleness)
        flats, steps = [cohort.weights[PARAMETERS]], [1.0]
        for update, factor in zip(updates, factors, strict=True):
            flats += [update.weights[PARAMETERS], update.base[PARAMETERS]]
            steps += [self.server_lr * factor / len(updates), -self.server_lr * factor / len(updates)]
        return AggregationResult(add_mean_buffers(weighted_sum(flats, steps), models, factors), {}, staleness)

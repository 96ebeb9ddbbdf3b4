"""Byzantine-robust aggregation rules."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from math import ceil, floor
from typing import TYPE_CHECKING, Annotated

from msgspec import Meta

from ripieno.trainers.aggregation.aggregation_rule_interface import AggregationResult, Cohort, ProxyData, Rule

if TYPE_CHECKING:
    from torch import Tensor

    from ripieno.trainers.tensors.safetensors_encoding import Tensors


class Median(Rule, frozen=True):
    """The coordinate-wise median of the client models.

    With an even number of clients it is the mean of the middle two. Sample counts are ignored.

    Holds: each element lies within the honest clients' range if more than half of the clients are honest.
    Source: Yin et al. 2018, arXiv:1803.01498, option I.
    """

    def combine(self, cohort: Cohort, proxy: ProxyData) -> AggregationResult:
        return _trim_and_average(cohort, (len(cohort.updates) - 1) // 2)


class TrimmedMean(Rule, frozen=True):
    """The coordinate-wise mean of the client models, without the largest and smallest values.

    Sample counts are ignored.

    Holds: each element lies within the honest clients' range if at most `part` of the clients are faulty.
    Source: Yin et al. 2018, arXiv:1803.01498, option II.
    """

    part: Annotated[
        float,
        Meta(
            ge=0,
            lt=0.5,
            description="fraction to trim. With 0.2, each model weight is averaged over the clients without its "
            "largest 20% and smallest 20% of values",
        ),
    ] = 0.2

    def check_cohort_size(self, clients: int) -> str:
        if not self.part or floor(self.part * clients):
            return ""
        return (
            f"trimmed_mean trims nothing, because the fraction `part: {self.part:g}` of {clients} clients is less than "
            f"one client. Use at least {ceil(1 / self.part)} clients per round, raise `part`, or use the median rule"
        )

    def combine(self, cohort: Cohort, proxy: ProxyData) -> AggregationResult:
        return _trim_and_average(cohort, floor(self.part * len(cohort.updates)))


class Krum(Rule, frozen=True):
    """The mean of the clients that are closest to their nearest neighbors.

    A client's score is the sum of squared distances from its update to the max(1, m - f - 2) nearest ones. The `keep`
    clients with the lowest scores are averaged by sample count. Ties go to the lower work ID. Scores
    do not cover buffers, so those are averaged over all clients without the f largest and smallest values.

    Metrics: kept.CLIENT, 1 or 0.
    Source: Blanchard et al. 2017, Machine Learning with Adversaries, section 4; `keep` > 1 is Multi-Krum.
    """

    byzantine: Annotated[
        int,
        Meta(
            ge=0,
            le=1_000_000,
            description="number of faulty or malicious clients to tolerate in each round. To tolerate f of them, a "
            "round needs at least 2f + 3 clients",
        ),
    ] = 1
    keep: Annotated[
        int,
        Meta(
            ge=1,
            le=1_000_000,
            description="number of updates to average. Krum picks those closest to the other updates",
        ),
    ] = 1

    def check_cohort_size(self, clients: int) -> str:
        if clients < (needed := 2 * self.byzantine + 3) and self.byzantine:
            return (
                f"krum needs {needed} clients per round to tolerate {self.byzantine} faulty clients (`byzantine`), but "
                f"a round has only {clients}. Use more clients per round, or lower `byzantine`"
            )
        if self.keep > clients - self.byzantine and self.byzantine:
            return (
                f"krum averages {self.keep} of {clients} clients, but up to {self.byzantine} may be faulty "
                "(`byzantine`), so the average could include a faulty client. Set `keep` to at most "
                f"{clients - self.byzantine}"
            )
        return ""

    def combine(self, cohort: Cohort, proxy: ProxyData) -> AggregationResult:
        from ripieno.trainers.aggregation.fedavg import average_cohort
        from ripieno.trainers.aggregation.update_statistics import compute_squared_distances

        updates = cohort.updates
        neighbors = max(1, len(updates) - self.byzantine - 2)
        scores = compute_squared_distances(updates).sort(dim=1).values[:, 1 : neighbors + 1].sum(dim=1).tolist()
        best = sorted(range(len(updates)), key=lambda number: (scores[number], number))[: self.keep]
        kept = Cohort(cohort.weights, [updates[number] for number in sorted(best)], cohort.population)
        chosen = {f"kept.{update.client}": float(number in best) for number, update in enumerate(updates)}
        middle = partial(_average_middle, min(self.byzantine, (len(updates) - 1) // 2))
        return AggregationResult({**average_cohort(kept), **_reduce_buffers(cohort, middle)}, {}, chosen)


class GeometricMedian(Rule, frozen=True):
    """The model that minimizes the sample-weighted sum of distances to the client models.

    Weiszfeld's algorithm runs on the updates' Gram matrix, so any number of steps takes two passes over the updates.
    Distances do not cover buffers, so those take their elementwise sample-weighted median.

    Holds: the result stays near the honest clients' models if they have more than half of the samples.
    Source: Pillutla et al. 2022, arXiv:1912.13445, algorithm 2.
    """

    steps: Annotated[int, Meta(ge=1, le=10_000, description="Weiszfeld iterations")] = 20

    def combine(self, cohort: Cohort, proxy: ProxyData) -> AggregationResult:
        import torch

        from ripieno.trainers.aggregation.model_averaging import average_models
        from ripieno.trainers.aggregation.update_statistics import compute_distances_to_mean, compute_update_gram

        updates = cohort.updates
        samples = torch.tensor([update.weight for update in updates], dtype=torch.float64)
        gram, shares = compute_update_gram(updates), samples / samples.sum()
        for _ in range(self.steps):
            inverse_distance = samples / compute_distances_to_mean(shares, gram).clamp_min(MIN_DISTANCE)
            shares = inverse_distance / inverse_distance.sum()
        weights = average_models([update.weights for update in updates], shares.tolist())
        return AggregationResult(
            {**weights, **_reduce_buffers(cohort, partial(_find_weighted_median, samples))}, {}, {}
        )


MIN_DISTANCE = 1e-6
"""Lower bound on the distances that Weiszfeld's algorithm divides by."""


def _trim_and_average(cohort: Cohort, cut: int) -> AggregationResult:
    """Average each element without its `cut` largest and smallest values. Needs more than 2·cut clients."""
    from ripieno.trainers.aggregation.model_averaging import reduce_elementwise

    models = [update.weights for update in cohort.updates]
    return AggregationResult(reduce_elementwise(models, partial(_average_middle, cut)), {}, {})


def _reduce_buffers(cohort: Cohort, middle: Callable[[Tensor], Tensor]) -> Tensors:
    from ripieno.trainers.aggregation.model_averaging import reduce_elementwise
    from ripieno.trainers.weights.flat_parameter_layout import BUFFER

    names = [name for name in cohort.updates[0].weights if name.startswith(BUFFER)]
    return reduce_elementwise([{name: update.weights[name] for name in names} for update in cohort.updates], middle)


def _average_middle(cut: int, values: Tensor) -> Tensor:
    kept = values.sort(dim=0).values[cut : len(values) - cut]
    return kept[0] if len(kept) == 1 else kept.double().mean(dim=0)


def _find_weighted_median(weights: Tensor, values: Tensor) -> Tensor:
    """Return the lower weighted median of each column of `values` [m, n]."""
    ordered, order = values.sort(dim=0)
    below = weights.to(values.device)[order].cumsum(dim=0) < float(weights.sum()) / 2
    return ordered.gather(0, below.sum(dim=0, keepdim=True))[0]

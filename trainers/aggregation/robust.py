"""Rules that a few clients cannot lead astray, whatever they send."""

from __future__ import annotations

from math import floor
from typing import TYPE_CHECKING, Annotated

from msgspec import Meta

from trainers.aggregation.rule import Cohort, Combined, Rule, Served

if TYPE_CHECKING:
    from torch import Tensor


class Median(Rule, frozen=True):
    """The median of the clients' numbers, each by itself.

    Of an even number of clients the mean of the middle two; samples do not count.
    Holds: it lies among the honest clients' numbers as long as more than half of the clients are honest.
    Source: Yin et al. 2018, arXiv:1803.01498, option I.
    """

    def combine(self, cohort: Cohort, proxy: Served) -> Combined:
        return _of_middle(cohort, (len(cohort.updates) - 1) // 2)


class TrimmedMean(Rule, frozen=True):
    """The mean of the clients' numbers, each by itself, without the largest and the smallest.

    Samples do not count.
    Holds: it lies among the honest clients' numbers as long as no more than `part` of the clients are not.
    Source: Yin et al. 2018, arXiv:1803.01498, option II.
    """

    part: Annotated[float, Meta(ge=0, lt=0.5, description="fraction of clients trimmed at each end")] = 0.2

    def combine(self, cohort: Cohort, proxy: Served) -> Combined:
        return _of_middle(cohort, floor(self.part * len(cohort.updates)))


class Krum(Rule, frozen=True):
    """The mean of those clients that have the nearest neighbours.

    A client's score is the sum of the squared distances between its update and its m - f - 2 nearest ones, at least
    one; the `keep` lowest of m are averaged by their samples. Of equal scores the lower work id counts.
    Metrics: kept.CLIENT, 1 or 0.
    Source: Blanchard et al. 2017, Machine Learning with Adversaries, section 4; `keep` > 1 is its Multi-Krum.
    """

    byzantine: Annotated[
        int,
        Meta(ge=0, le=1_000_000, description="number of faulty clients per round, f; needs at least 2 f + 3 clients"),
    ] = 1
    keep: Annotated[int, Meta(ge=1, le=1_000_000, description="number of selected clients to average")] = 1

    def combine(self, cohort: Cohort, proxy: Served) -> Combined:
        from trainers.aggregation.fedavg import averaged
        from trainers.aggregation.products import distances2

        updates = cohort.updates
        near = max(1, len(updates) - self.byzantine - 2)
        scores = distances2(updates).sort(dim=1).values[:, 1 : near + 1].sum(dim=1).tolist()
        best = sorted(range(len(updates)), key=lambda number: (scores[number], number))[: self.keep]
        kept = Cohort(cohort.weights, [updates[number] for number in sorted(best)], cohort.population)
        chosen = {f"kept.{update.client}": float(number in best) for number, update in enumerate(updates)}
        return Combined(averaged(kept), {}, chosen)


class GeometricMedian(Rule, frozen=True):
    """The weights with the least sum of distances to the clients', each counting by its samples.

    By Weiszfeld's steps on the updates' products: two passes over the updates, however many steps.
    Holds: it stays near the honest clients' weights as long as they have more than half of the samples.
    Source: Pillutla et al. 2022, arXiv:1912.13445, algorithm 2.
    """

    steps: Annotated[int, Meta(ge=1, le=10_000, description="Weiszfeld iterations")] = 20

    def combine(self, cohort: Cohort, proxy: Served) -> Combined:
        import torch

        from trainers.aggregation.products import distances_to, products
        from trainers.aggregation.values import mean_of

        updates = cohort.updates
        samples = torch.tensor([update.weight for update in updates], dtype=torch.float64)
        gram, shares = products(updates), samples / samples.sum()
        for _ in range(self.steps):
            nearness = samples / distances_to(shares, gram).clamp_min(SMOOTH)
            shares = nearness / nearness.sum()
        return Combined(mean_of([update.weights for update in updates], shares.tolist()), {}, {})


SMOOTH = 1e-6
"""The least distance that Weiszfeld's steps divide by."""


def _of_middle(cohort: Cohort, cut: int) -> Combined:
    """The mean of each number without the `cut` largest and smallest, 2 cut < clients."""
    from trainers.aggregation.values import by_number

    def middle(numbers: Tensor) -> Tensor:
        kept = numbers.sort(dim=0).values[cut : len(numbers) - cut]
        return kept[0] if len(kept) == 1 else kept.double().mean(dim=0)

    return Combined(by_number([update.weights for update in cohort.updates], middle), {}, {})

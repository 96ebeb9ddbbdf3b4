"""FedAWA: client weights learned from the agreement of their updates, without server data."""

from __future__ import annotations

from typing import Annotated, ClassVar

from msgspec import Meta

from ripieno.trainers.aggregation.aggregation_rule_interface import AggregationResult, Cohort, ProxyData, Rule


class FedAwa(Rule, frozen=True):
    """Client weights learned from the agreement of their updates, without server data.

    w ← Σᵢ λᵢ·wᵢ, where Adam moves λ from uniform to reduce Σᵢ λᵢ·(‖Δᵢ - Σⱼ λⱼ·Δⱼ‖ + 1 - cos(w, wᵢ)), with Δᵢ = wᵢ - w.
    The minimum puts all weight on one client, so the rule relies on taking only a few small steps.

    Metrics: lambda.CLIENT.
    Source: Shi et al. 2025, arXiv:2503.15842, and its code. The code initializes the logits to the sample fractions,
        which is nearly uniform, and takes one step of 0.001 per round on persistent logits. We restart each round, so
        that client sampling does not matter, and take more steps.
    """

    follows_weights: ClassVar[bool] = True

    steps: Annotated[int, Meta(ge=1, le=1_000_000, description="Adam steps per round")] = 10
    lr: Annotated[
        float,
        Meta(
            gt=0,
            le=1e6,
            description="learning rate of the Adam optimizer that learns the logarithm of each client's weight in "
            "the average",
        ),
    ] = 0.01

    def combine(self, cohort: Cohort, proxy: ProxyData) -> AggregationResult:
        from ripieno.trainers.aggregation.model_averaging import average_models

        shares = self._learn_client_weights(cohort)
        weights = average_models([update.weights for update in cohort.updates], shares)
        names = (f"lambda.{update.client}" for update in cohort.updates)
        return AggregationResult(weights, {}, dict(zip(names, shares, strict=True)))

    def _learn_client_weights(self, cohort: Cohort) -> list[float]:
        import torch

        from ripieno.trainers.aggregation.update_statistics import compute_distances_to_mean, compute_update_gram
        from ripieno.trainers.optimizing.optimizer_construction import make_optimizer, step_once
        from ripieno.trainers.weights.flat_parameter_layout import PARAMETERS

        gram = compute_update_gram(cohort.updates)
        weights = cohort.weights[PARAMETERS].double()
        distances = torch.stack(
            [1 - torch.cosine_similarity(weights, u.weights[PARAMETERS].double(), dim=0) for u in cohort.updates]
        )
        logits = torch.nn.Parameter(torch.zeros(len(cohort.updates), dtype=torch.float64))
        optimizer = make_optimizer({"name": "adam", "lr": self.lr, "betas": [0.5, 0.999]}, [logits])
        for _ in range(self.steps):
            learning = logits.softmax(dim=0)
            optimizer.zero_grad()
            torch.autograd.backward(learning @ (compute_distances_to_mean(learning, gram) + distances))
            step_once(optimizer)
        found: list[float] = logits.detach().softmax(dim=0).tolist()
        return found

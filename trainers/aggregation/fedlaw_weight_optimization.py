"""Optimization of FedLAW's client weights λ and shrinking factor γ."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import torch
from torch import Tensor

from ripieno.trainers.aggregation.aggregation_rule_interface import Cohort
from ripieno.trainers.aggregation.model_averaging import add_mean_buffers
from ripieno.trainers.optimizing.merge_coefficient_learning import CoefficientSettings, learn_coefficients
from ripieno.trainers.tensors.deterministic_sums import weighted_mean, weighted_sum
from ripieno.trainers.tensors.safetensors_encoding import Tensors
from ripieno.trainers.training.federated_server_data import Proxy
from ripieno.trainers.weights.flat_parameter_layout import PARAMETERS

if TYPE_CHECKING:
    from ripieno.trainers.aggregation.fedlaw import FedLaw, Learn


def learn_mixture(rule: FedLaw, cohort: Cohort, proxy: Proxy, mean: Tensors, learn: Learn) -> Mixture:
    """Learn γ and λ on the proxy set, using the buffers of the clients' `mean`."""
    models = [update.weights[PARAMETERS] for update in cohort.updates]
    samples = [update.weight for update in cohort.updates]
    shares = FedLawCombination(models, samples, learn=learn, limit=rule.limit)
    objective = ProxyObjective(proxy, {name: tensor for name, tensor in mean.items() if name != PARAMETERS})
    batches = proxy.batches(rule.batch_size, rule.epochs)
    scalars = learn_coefficients(shares, objective, batches, CoefficientSettings(lr=rule.lr)).scalars
    return Mixture(shares.scale(scalars), shares.shares(scalars).tolist())


class FedLawCombination:
    """FedLAW's combination γ·Σᵢ λᵢ·wᵢ of m models, with λ = softmax(x), γ = exp(s) and scalars x₁ … xₘ, s.

    It starts at λᵢ = samplesᵢ / Σ samples and γ = 1, which is FedAvg up to rounding. To keep precision for similar
    models, it is computed in their dtype as γ·(c + Σᵢ λᵢ·(wᵢ - c)), where c is their weighted mean. The gradient is
    ∂/∂xᵢ = γ·λᵢ·g·(wᵢ - Σⱼ λⱼ·wⱼ) and ∂/∂s = g·w.

    Args:
        models: One or more flat [P] tensors of one dtype.
        samples: A positive weight per model.
        limit: Upper bound on |s|.
    Cost: one copy of all models; `combine` and `backpropagate` each make one pass over it.
    Source: Li et al. 2023, arXiv:2302.10911. We add the limit, to keep γ from diverging.
    """

    def __init__(
        self, models: Sequence[Tensor], samples: Sequence[float], *, learn: Learn = "both", limit: float = 0.7
    ) -> None:
        self._shares = torch.tensor(samples, dtype=torch.float64) / sum(samples)
        self._center = weighted_mean(models, samples)
        self._offsets = torch.stack(list(models)).sub_(self._center)  # [m, P]
        self._learn = learn
        self._limit = limit

    def start(self) -> Tensor:
        return torch.cat((self._shares.log(), torch.zeros(1, dtype=torch.float64)))

    def shares(self, scalars: Tensor) -> Tensor:
        """Return λ as float64 [m], positive with sum 1. Exactly the sample fractions if λ is not learned."""
        return self._shares if self._learn == "gamma" else scalars[:-1].softmax(dim=0)

    def scale(self, scalars: Tensor) -> float:
        """Return γ > 0."""
        return float(scalars[-1].exp())

    def combine(self, scalars: Tensor) -> Tensor:
        shares = self.shares(scalars).to(self._offsets.dtype)
        return torch.addmv(self._center, self._offsets.T, shares).mul_(self.scale(scalars))

    def backpropagate(self, scalars: Tensor, gradient: Tensor) -> Tensor:
        shares, scale = self.shares(scalars), self.scale(scalars)
        projections = torch.mv(self._offsets, gradient).double()  # g·(wᵢ - c), [m]
        mean = shares.dot(projections)  # g·(Σⱼ λⱼ·wⱼ - c)
        share_gradient = scale * shares * (projections - mean)
        scale_gradient = scale * (torch.dot(self._center, gradient).double() + mean)
        if self._learn == "lambda":
            scale_gradient = torch.zeros_like(scale_gradient)
        elif self._learn == "gamma":
            share_gradient = torch.zeros_like(share_gradient)
        return torch.cat((share_gradient, scale_gradient.view(1)))

    def project(self, scalars: Tensor) -> Tensor:
        limited = scalars.clone()
        limited[-1].clamp_(-self._limit, self._limit)
        return limited


@dataclass(frozen=True, slots=True)
class Mixture:
    """The shrinking factor γ (`scale`) and the client weights λ (`shares`)."""

    scale: float
    shares: Sequence[float]

    def combine(self, models: Sequence[Tensors]) -> Tensors:
        parameters = weighted_sum(
            [model[PARAMETERS] for model in models], [self.scale * share for share in self.shares]
        )
        return add_mean_buffers(parameters, models, self.shares)

    def metrics(self, cohort: Cohort) -> dict[str, float]:
        named = zip(cohort.updates, self.shares, strict=True)
        return {"gamma": self.scale, **{f"lambda.{update.client}": share for update, share in named}}


@dataclass(frozen=True, slots=True)
class ProxyObjective:
    """The objective: the proxy loss of flat parameters, with fixed buffers."""

    proxy: Proxy
    buffers: Tensors

    def loss_and_gradient(self, weights: Tensor, batch: Any) -> tuple[float, Tensor]:
        return self.proxy.loss_and_gradient({PARAMETERS: weights, **self.buffers}, batch)

    def score(self, weights: Tensor) -> float:
        model = {PARAMETERS: weights, **self.buffers}
        return self.proxy.compute_loss(model)

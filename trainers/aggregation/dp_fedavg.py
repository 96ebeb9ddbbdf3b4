"""Client-level differential privacy (DP-FedAvg): clipped updates plus Gaussian noise."""

from __future__ import annotations

from collections.abc import Sequence
from math import exp, sqrt

import msgspec
import numpy as np
import torch
from torch import Tensor

from ripieno.trainers.aggregation.aggregation_rule_interface import NOTHING, AggregationResult, Update
from ripieno.trainers.rng_seeding import make_secret_rng
from ripieno.trainers.tensors.deterministic_sums import CHUNK, squared_distance
from ripieno.trainers.tensors.safetensors_encoding import Tensors
from ripieno.trainers.weights.flat_parameter_layout import PARAMETERS

CLIENTS_PER_COUNT_SIGMA = 20
"""The noise on the count of unclipped updates has a standard deviation of the expected clients over this."""
CLIP_LEARNING_RATE = 0.2
"""Learning rate of log C in adaptive clipping."""
CLIP_NORM = "clip_norm"


class Privacy(msgspec.Struct, frozen=True):
    """Settings of DP-FedAvg.

    Attributes:
        clip_norm: The bound C > 0 on the norm of each client's update.
        noise_multiplier: z >= 0.
        expected: Expected number of clients per round, > 0.
        quantile: Target fraction of unclipped updates, in (0, 1), for adaptive clipping. None keeps C fixed.
    """

    clip_norm: float
    noise_multiplier: float
    expected: float
    quantile: float | None = None

    @property
    def count_deviation(self) -> float:
        """Standard deviation of the noise on the count of unclipped updates."""
        return self.expected / CLIENTS_PER_COUNT_SIGMA

    @property
    def update_noise_multiplier(self) -> float:
        """The noise multiplier for the updates, such that they and the noisy count together cost as much as z."""
        if self.quantile is None or not self.noise_multiplier:
            return self.noise_multiplier
        return 1 / sqrt(self.noise_multiplier**-2 - (2 * self.count_deviation) ** -2)


def compute_private_mean(
    weights: Tensors, updates: Sequence[Update], privacy: Privacy, state: Tensors = NOTHING
) -> AggregationResult:
    """Compute w + (Σᵢ Δᵢ·min(1, C/‖Δᵢ‖) + N(0, (z·C)²)) / expected. Clients count equally; buffers do not change.

    The divisor is the expected number of clients, because the actual number could reveal one of them. The result is not
    reproducible: the noise is seeded with 128 bits from the operating system, which are never stored.

    Args:
        state: The current C under adaptive clipping; empty in the first round.
    Metrics: clipped (the fraction of updates clipped) and, under adaptive clipping, clip_norm (the current C).
    Source: McMahan et al. 2018, arXiv:1710.06963, algorithm 1 with the fixed-denominator estimator. Adaptive clipping:
        Andrew et al. 2021, arXiv:1905.03871, algorithm 1.
    """
    bound = float(state[CLIP_NORM]) if state else privacy.clip_norm
    before = weights[PARAMETERS]
    lengths = [sqrt(squared_distance(update.weights[PARAMETERS], update.base[PARAMETERS])) for update in updates]
    factors = [min(1.0, bound / length) if length else 1.0 for length in lengths]
    rng = make_secret_rng()
    new = torch.empty_like(before)
    for start in range(0, len(before), CHUNK):
        part = slice(start, start + CHUNK)
        moved = privacy.update_noise_multiplier * bound * _draw_normal(rng, len(before[part]))
        for update, factor in zip(updates, factors, strict=True):
            moved += factor * (update.weights[PARAMETERS][part].double() - update.base[PARAMETERS][part])
        new[part] = before[part].double() + moved / privacy.expected
    clipped = sum(factor < 1 for factor in factors) / len(factors)
    kept = {name: tensor.clone() for name, tensor in weights.items() if name != PARAMETERS}
    combined = AggregationResult({PARAMETERS: new, **kept}, {}, {"clipped": clipped})
    if privacy.quantile is None:
        return combined
    after = {CLIP_NORM: _adapt_clip_norm(bound, factors, privacy, rng)}
    return combined._replace(state=after, metrics={**combined.metrics, CLIP_NORM: bound})


def _adapt_clip_norm(bound: float, factors: Sequence[float], privacy: Privacy, rng: np.random.Generator) -> Tensor:
    """Return the next C. Each update counts as ±1/2, so the sum has sensitivity 1/2."""
    assert privacy.quantile is not None
    noise = privacy.count_deviation * float(rng.standard_normal()) if privacy.noise_multiplier else 0.0
    unclipped_share = (sum(0.5 if factor == 1 else -0.5 for factor in factors) + noise) / privacy.expected + 0.5
    return torch.tensor(bound * exp(CLIP_LEARNING_RATE * (privacy.quantile - unclipped_share)), dtype=torch.float64)


def _draw_normal(rng: np.random.Generator, count: int) -> Tensor:
    return torch.from_numpy(rng.standard_normal(count))

"""DP-SGD: training with per-sample gradient clipping and Gaussian noise."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from typing import Any, NamedTuple

import msgspec
import numpy as np
import torch
from torch import Tensor

from ripieno.trainers.data.batch_collation import load_batch
from ripieno.trainers.data.sequential_sample_cache import open_random_access
from ripieno.trainers.models.flat_parameters import FlatModel
from ripieno.trainers.rng_seeding import make_secret_rng
from ripieno.trainers.tasks.dataset_splits import Split
from ripieno.trainers.tasks.losses import run_batch_backward
from ripieno.trainers.training.local_training_epochs import TrainingPlan, TrainingResult
from ripieno.trainers.training.privacy_accounting import compute_epsilon, compute_sampling
from ripieno.trainers.training.worker_context import Context
from ripieno.trainers.weights.privacy_loss_metadata import PrivacyEvent


class SamplePrivacy(msgspec.Struct, frozen=True):
    """Settings of sample-level differential privacy.

    Attributes:
        clip_norm: The bound C on each sample's gradient norm.
        noise_multiplier: The noise's standard deviation z, in units of C.
        delta: The δ at which ε is computed.
        epsilon: The privacy budget. None is unlimited.
        taken: The steps already taken on these samples in this run.
        before: The privacy events of earlier runs on these samples.
    """

    clip_norm: float
    noise_multiplier: float
    delta: float = 1e-5
    epsilon: float | None = None
    taken: float = 0.0
    before: tuple[PrivacyEvent, ...] = ()

    def compute_epsilon_after(self, epochs: int, batch_size: int, samples: int) -> float:
        """Return the ε that will have been spent after `epochs` more epochs. Raises AccountantMissing."""
        rate, steps = compute_sampling(samples, batch_size, epochs)
        return compute_epsilon(rate, int(self.taken) + steps, self.noise_multiplier, self.delta, self.before)


class PrivateTrainingResult(NamedTuple):
    """The result of DP-SGD. `clipped` is the fraction of per-sample gradients that were clipped."""

    trained: TrainingResult
    clipped: float


def train_privately(
    model: FlatModel,
    context: Context,
    samples: Tensor,
    batch_size: int,
    plan: TrainingPlan,
    privacy: SamplePrivacy,
    correction: Tensor | None = None,
    enough: Callable[[int], bool] = lambda steps: False,
) -> PrivateTrainingResult:
    """Train like `train_epochs`, with the gradient (Σᵢ gᵢ·min(1, C/‖gᵢ‖) + N(0, (z·C)²)) / batch_size.

    Each of the N `samples` joins a step independently with probability min(1, batch_size / N). An epoch has as many
    steps as it would have batches. Loss weights are ignored. Buffers are restored after each sample, since they would
    let one sample affect other gradients without bound.

    Sampling and noise use the operating system's randomness, so the result is not reproducible. The reported losses
    have no noise and are not covered by ε.

    Source: Abadi et al. 2016, arXiv:1607.00133, algorithm 1.
    Cost: One forward and backward pass per sample.
    """
    parameters = list(model.trained.values())
    optimizer, rng = model.optimizer(plan.optimizer), make_secret_rng()
    start, buffers = _flatten(parameters), {name: buffer.clone() for name, buffer in model.buffers()}
    deviation = privacy.noise_multiplier * privacy.clip_norm
    rate, per_epoch = compute_sampling(len(samples), batch_size, 1)
    losses: list[float] = []
    clipped = seen = 0
    for joined in _sample_batches(context, samples, rate, rng, plan.epochs, per_epoch):
        total, loss = torch.zeros_like(start), 0.0
        for batch in joined:
            seen += 1
            for parameter in parameters:
                parameter.grad = None
            lost = run_batch_backward(context.task, model.module, batch)
            gradient = _flatten([torch.zeros_like(p) if p.grad is None else p.grad for p in parameters])
            model.load_buffers(buffers)
            length = float(gradient.norm())
            total.add_(gradient, alpha=min(1.0, privacy.clip_norm / length) if length else 1.0)
            loss, clipped = loss + float(lost.mean), clipped + (length > privacy.clip_norm)
        total += _sample_noise(rng, total, deviation)
        total /= batch_size
        if correction is not None:
            total += correction.to(total.device)
        if plan.proximal:
            total.add_(_flatten(parameters) - start, alpha=plan.proximal)
        for parameter, part in zip(parameters, model.layout.views(total), strict=True):
            parameter.grad = part
        plan.step(optimizer)
        losses.append(loss / batch_size)
        if enough(len(losses)):
            break
    weights = torch.full((len(losses),), len(samples) / per_epoch, dtype=torch.float64)
    return PrivateTrainingResult(
        TrainingResult(torch.tensor(losses, dtype=torch.float64), weights, per_epoch), clipped / max(seen, 1)
    )


def _sample_batches(
    context: Context, samples: Tensor, rate: float, rng: np.random.Generator, epochs: int, steps: int
) -> Iterator[Iterator[Any]]:
    """Yield each step's Poisson sample, as batches of one. Shards are read once per epoch, not once per step."""
    for _ in range(epochs):
        with open_random_access(context.dataset(Split.TRAIN), samples) as dataset:
            for _ in range(steps):
                joined = samples[torch.from_numpy(rng.random(len(samples)) < rate)]
                yield (load_batch(dataset, sample[None], context.device, context.collate) for sample in joined)


def _flatten(tensors: Sequence[Tensor]) -> Tensor:
    return torch.cat([tensor.detach().reshape(-1) for tensor in tensors])


def _sample_noise(rng: np.random.Generator, like: Tensor, deviation: float) -> Tensor:
    return torch.from_numpy(rng.standard_normal(len(like)) * deviation).to(like)

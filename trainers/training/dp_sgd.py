"""DP-SGD: training with per-sample gradient clipping and Gaussian noise."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import msgspec
import numpy as np
import torch
from torch import Tensor

from ripieno.trainers.data.batch_collation import CPU, load_batch, move_batch
from ripieno.trainers.data.sequential_sample_cache import open_random_access
from ripieno.trainers.mixed_precision import autocast
from ripieno.trainers.rng_seeding import make_secret_rng
from ripieno.trainers.tasks.dataset_splits import Split
from ripieno.trainers.tasks.losses import start_loss
from ripieno.trainers.tensors.device_transfer import Scalar
from ripieno.trainers.training.clipped_gradient_sum import ClippedSum, SingleGradient
from ripieno.trainers.training.privacy_accounting import compute_epsilon, compute_sampling
from ripieno.trainers.training.sample_gradient_chunks import SampleChunks
from ripieno.trainers.training.training_step import Shares, TrainingStep, UnreadResult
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

    def compute_epsilon_after(self, steps: int, batch_size: int, samples: int) -> float:
        """Return the ε that will have been spent after `steps` more steps. Raises AccountantMissing."""
        rate, _ = compute_sampling(samples, batch_size, 1)
        return compute_epsilon(rate, int(self.taken) + steps, self.noise_multiplier, self.delta, self.before)


class PrivateStep(TrainingStep):
    """A training step with the gradient (Σᵢ gᵢ·min(1, C/‖gᵢ‖) + N(0, (z·C)²)) / batch_size.

    Each gᵢ is the gradient of a batch that was collated from sample i alone. Loss weights other than 0 are ignored.
    Buffers and the loss scale are restored after each pass, since they would let one sample affect the other gradients.

    Sampling and noise use the operating system's randomness, so the result is not reproducible. The reported losses
    have no noise and are not covered by ε.

    Attributes:
        seen, clipped: The number of per-sample gradients, and of those that were clipped.
    Source: Abadi et al. 2016, arXiv:1607.00133, algorithm 1.
    Cost: One pass per chunk (`SampleChunks`), and two waits for the device. In float16, one more wait per sample.
    """

    def __init__(self, privacy: SamplePrivacy, samples: Tensor, *arguments: Any, **options: Any) -> None:
        super().__init__(*arguments, **options)
        self._privacy, self._samples, self._rng, self._forgets_scale = privacy, samples, make_secret_rng(), True
        self._rate, self.per_epoch = compute_sampling(len(samples), self.options.batch_size, 1)
        self._buffers = {name: buffer.clone() for name, buffer in self.model.buffers()}
        self.seen = self.clipped = 0

    def sample_batches(self) -> Iterator[Tensor]:
        """Yield Poisson samples without end: each of N samples joins with probability min(1, batch_size / N)."""
        while True:  # shards are read once per epoch, not once per step
            with open_random_access(self.context.dataset(Split.TRAIN), self._samples) as self._dataset:
                for _ in range(self.per_epoch):
                    yield self._samples[torch.from_numpy(self._rng.random(len(self._samples)) < self._rate)]

    def start_gradient(self, indices: Tensor) -> UnreadResult:
        limit, size = self._privacy.clip_norm, self.options.batch_size
        total = self.parameters[0].new_zeros(self.model.layout.size)
        clipped_sum = ClippedSum(total, limit)
        self.zero_grad()
        if self.precision == "float16":
            for sample in indices[:, None]:
                result = self._read(super().start_gradient(sample))  # repeats the pass after an overflow
                clipped_sum.add_single(self._take_gradient(result.loss, result.weight))
        else:
            batches = (load_batch(self._dataset, sample, CPU, self.context.collate) for sample in indices[:, None])
            chunks = SampleChunks(self, self._compute_alone, self._restore_buffers)
            chunks.add_gradients(map(self.change_batch, batches), len(indices), clipped_sum)
        loss, clipped = clipped_sum.read_statistics()
        self.seen += len(indices)
        self.clipped += clipped
        total.add_(_sample_noise(self._rng, total, self._privacy.noise_multiplier * limit)).div_(size)
        for parameter, part in zip(self.parameters, self.model.layout.views(total), strict=True):
            parameter.grad = part
        return UnreadResult.from_numbers(loss / size, len(self._samples) / self.per_epoch, size)

    def _compute_alone(self, batch: Any) -> SingleGradient:
        """Return the gradient of a host batch of one sample, without waiting for the device."""
        self.zero_grad()
        batch = move_batch(batch, self.context.device)
        with autocast(self.precision, self.context.device):
            loss, weight = start_loss(self.context.task, self.model.module, batch, 1)
        if loss.requires_grad or weight:
            self._backward(loss)
        return self._take_gradient(loss, weight)

    def _take_gradient(self, loss: Scalar, weight: Scalar) -> SingleGradient:
        """Remove one sample's gradient from the model, and restore the buffers."""
        flat = torch.cat([(torch.zeros_like(p) if p.grad is None else p.grad).ravel() for p in self.parameters])
        self.zero_grad()
        self._restore_buffers()
        return SingleGradient(loss.detach() if isinstance(loss, Tensor) else loss, weight, flat)

    def _restore_buffers(self) -> None:
        self.model.load_buffers(self._buffers)

    def _make_shares(self, indices: Tensor, parts: int) -> Shares:
        return Shares(indices.numel(), is_whole=parts == 1)  # a repeated work item would depend on a sample's weight

    def _load_batch(self, indices: Tensor) -> Any:
        return load_batch(self._dataset, indices, self.context.device, self.context.collate)


def _sample_noise(rng: np.random.Generator, like: Tensor, deviation: float) -> Tensor:
    return torch.from_numpy(rng.standard_normal(len(like)) * deviation).to(like)

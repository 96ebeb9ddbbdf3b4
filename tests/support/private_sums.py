"""DP-SGD's clipped sum, and the same from a plain loop over single samples."""

from __future__ import annotations

import torch
from torch import Tensor

from ripieno.trainers import Context, Split
from ripieno.trainers.training.dp_sgd import PrivateStep, SamplePrivacy
from ripieno.trainers.training.training_loop_options import TrainOptions


def sum_privately(context: Context, samples: Tensor, limit: float, precision="float32") -> tuple[Tensor, float, int]:
    """Return the clipped sum without noise, the sum of the losses, and the number of clipped gradients."""
    options = TrainOptions(batch_size=1, precision=precision)
    step = PrivateStep(SamplePrivacy(limit, 0.0), torch.arange(1), context.model({}), options, context)
    next(step.sample_batches())  # opens the dataset
    with context.randomness():
        loss = step.compute_gradient(samples).loss
    return torch.cat([parameter.grad.ravel() for parameter in step.parameters]), loss, step.clipped


def sum_plainly(context: Context, samples: Tensor, limit: float) -> tuple[Tensor, float, int]:
    """Return the same as `sum_privately`, with a new model for each sample."""
    gradients, losses, clipped = [], 0.0, 0
    for sample in samples.split(1):
        module = context.new_model({}).module
        loss = context.task.loss(module, context.batch(Split.TRAIN, sample))
        loss.backward()
        trained = [parameter for parameter in module.parameters() if parameter.requires_grad]
        gradient = torch.cat([(torch.zeros_like(p) if p.grad is None else p.grad).ravel() for p in trained])
        norm = float(gradient.double().norm())
        gradients.append(gradient / max(1.0, norm / limit))
        losses += loss.item()
        clipped += norm > limit
    return torch.stack(gradients).sum(0), losses, clipped

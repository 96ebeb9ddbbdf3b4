"""Calls of `Task.after_step` and `Task.initialise`, with checks of what they leave behind."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from numbers import Real
from typing import Any

import torch
from torch import Tensor, nn

from ripieno.trainers.determinism import prefer_deterministic_kernels
from ripieno.trainers.errors import HookInvalid, ModelChanged
from ripieno.trainers.models.flat_parameters import FlatModel
from ripieno.trainers.rng_seeding import derive_seed, seed_rngs
from ripieno.trainers.tasks.after_step_context import Step
from ripieno.trainers.tasks.dataset_splits import Split
from ripieno.trainers.tensors.device_transfer import Scalar
from ripieno.trainers.tensors.safetensors_encoding import Tensors, is_storable
from ripieno.trainers.training.epoch_batches import count_blocks, get_block
from ripieno.trainers.training.worker_context import Context


def call_after_step(module: nn.Module, step: Step, context: Context) -> dict[str, Scalar]:
    """Call the hook with RNGs that depend only on the seed and the step, and return its metrics. Raises HookInvalid."""
    seed = derive_seed(context.seed, "after step", step.number)
    # Each replica calls the hook on its own copy of the weights, and the copies must stay bit-identical.
    with seed_rngs(seed, context.device), prefer_deterministic_kernels(), torch.no_grad():
        metrics: object = context.task.after_step(module, step)
    for name, tensor in step.memory.items():
        plain = isinstance(tensor, Tensor) and tensor.layout is torch.strided and is_storable(tensor.dtype)
        if not (plain and isinstance(name, str)):
            problem = f"put {_describe(tensor)} into step.memory[{name!r}]. Store dense, real tensors under string keys"
            raise HookInvalid("Task.after_step", problem)
    if metrics is None:
        return {}
    if not isinstance(metrics, Mapping):
        raise HookInvalid(
            "Task.after_step", f"returned {_describe(metrics)}. Return a dict from metric names to numbers, or None"
        )
    for name, value in metrics.items():
        if not (isinstance(value, Real) or (isinstance(value, Tensor) and value.numel() == 1)):
            raise HookInvalid("Task.after_step", f"returned {_describe(value)} as {name!r}. Return a single number")
    return {f"hook/{name}": value for name, value in metrics.items()}


def call_initialise(model: FlatModel, weights: Tensors, batches: Iterator[Any], context: Context) -> Tensors:
    """Return a copy of the weights as `Task.initialise` leaves them. Raises HookInvalid."""
    model.load(weights)
    seed = derive_seed(context.seed, "initialise", 0)
    with seed_rngs(seed, context.device), prefer_deterministic_kernels(), torch.no_grad():
        context.task.initialise(model.module, batches)
    changed = {name: tensor.clone() for name, tensor in weights.items()}
    store_weights(model, changed, "Task.initialise")
    return changed


def iter_first_epoch(context: Context, split: Split) -> Iterator[Any]:
    """Yield a split's batches in the order of a first epoch. No data is loaded until the first one is needed."""
    samples, size = context.samples(split), context.hook_batch_size or context.task._compute.hooks.batch_size
    if not samples:
        return
    order = context.order(0) if split is Split.TRAIN else context.shuffled(split, torch.arange(samples), context.seed)
    for number in range(count_blocks(samples, size)):
        yield context.batch(split, get_block(order, number, size))


def store_weights(model: FlatModel, weights: Tensors, hook: str) -> None:
    """Copy the model's tensors into `weights` after a hook. Raises HookInvalid."""
    try:
        model.store(weights)
    except ModelChanged as error:
        problem = f"{error.name} {error.problem.replace(' in the forward pass', '')}"
        advice = "Make only in-place changes to trainable parameters and buffers"
        raise HookInvalid(hook, f"changed the model's structure: {problem}. {advice}") from None


def _describe(value: object) -> str:
    if isinstance(value, Tensor):
        return f"a tensor of shape {list(value.shape)} ({value.dtype}, {value.layout})"
    return f"a value of type {type(value).__name__}"

"""Forward and backward passes vectorized with `vmap` over clients that have their own weights and batches."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from contextlib import AbstractContextManager
from math import isclose
from typing import Any, NoReturn, TypeAlias

import torch
from torch import Tensor, nn
from torch.func import functional_call, vmap
from torch.nn.modules.batchnorm import _BatchNorm
from torch.utils.data import default_collate

from ripieno.trainers.data.batch_collation import CPU, map_batch
from ripieno.trainers.determinism import prefer_deterministic_kernels
from ripieno.trainers.errors import NotVectorizable
from ripieno.trainers.model_execution_options import ComputeOptions
from ripieno.trainers.models.flat_parameters import FlatModel
from ripieno.trainers.tasks.dataset_splits import Split
from ripieno.trainers.tasks.federated_client import provide_client
from ripieno.trainers.tasks.metrics import IGNORE_INDEX, INTEGER_DTYPES, Weighted, check_weight
from ripieno.trainers.tasks.task_base_class import Task
from ripieno.trainers.tensors.device_transfer import copy_to_device
from ripieno.trainers.tensors.safetensors_encoding import Tensors, same_bits
from ripieno.trainers.training.worker_context import Context
from ripieno.trainers.weights.flat_parameter_layout import BUFFER

Gradients: TypeAlias = Sequence[Tensor | None]
"""A gradient [clients, *shape] for each trainable parameter, or None if the loss does not use it."""

MAX_VMAP_ELEMENTS = 1 << 16
"""Largest model, in elements, for which vmap is faster on a CPU.

With 79,510 elements a client takes 15 ms either way; with 159,010 it takes 20 ms alone and 24 ms in a stack of five.
"""

LOSS_TOLERANCE = 1e-3
"""Relative tolerance for losses that should differ only by rounding."""


class StackedPasses:
    """Vectorized gradients of the task's loss.

    `torch.func.grad` is slower (1.8 against 1.3 ms per client and epoch, for an MLP of 2,410 parameters and 20 clients)
    and takes 2 s to import torch's compiler.

    Attributes:
        statistics: The running statistics of BatchNorm layers as [clients, *shape], by their keys in a weights value.
    """

    def __init__(self, task: Task, model: FlatModel, clients: int) -> None:
        self._model = model
        self._names = [f"module.{piece.name}" for piece in model.layout.pieces]
        self._buffers = {name: buffer.clone() for name, buffer in model.buffers()}
        self.statistics = {name: torch.stack([self._buffers[name]] * clients) for name in list_statistics(model)}
        self._names += [f"module.{name.removeprefix(BUFFER)}" for name in self.statistics]
        self._loss_module = LossModule(task, model.module)

    def gradients(
        self, parameters: Sequence[Tensor], batches: Any, samples: int, clients: Sequence[int]
    ) -> tuple[Gradients, Sequence[tuple[float, float]]]:
        """Return the gradients, and each client's (mean loss, weight).

        Args:
            parameters: The trainable parameters as [clients, *shape], requiring gradients.
            batches: The result of `stack_batches`.
            samples: The batch size.
            clients: The rows of `statistics` that the pass uses and updates.
        Raises:
            NotVectorizable: The pass cannot be vectorized.
            MetricsInvalid: A loss weight is invalid.
        """
        rows = copy_to_device(torch.tensor(clients), parameters[0].device) if self.statistics else None
        statistics = [stacked[rows] for stacked in self.statistics.values()]
        compute_losses = vmap(self._compute_loss, in_dims=(0, 0, None), randomness="different")
        try:
            means, weights = compute_losses([*parameters, *statistics], batches, samples)
            gradients = torch.autograd.grad(means.sum(), list(parameters), allow_unused=True)
        except MemoryError, torch.OutOfMemoryError:
            raise
        except Exception as error:  # anything that torch or the user's code raises about batched tensors
            raise NotVectorizable(f"{type(error).__name__}: {error}".partition("\n")[0]) from error
        for stacked, updated in zip(self.statistics.values(), statistics, strict=True):
            stacked[rows] = updated
        totals = torch.stack([means.detach().double(), weights.detach()], dim=1).tolist()
        return gradients, [(mean, check_weight("Task.loss", weight)) for mean, weight in totals]

    def require_constant_buffers(self) -> None:
        """Raise NotVectorizable if a buffer has changed since construction."""
        require_constant_buffers(self._model, self._buffers)

    def _compute_loss(self, tensors: Sequence[Tensor], batch: Any, samples: int) -> tuple[Tensor, Tensor]:
        given = dict(zip(self._names, tensors, strict=True))
        result: tuple[Tensor, Tensor] = functional_call(self._loss_module, given, (batch, samples))
        return result


class LossModule(nn.Module):
    """The loss as a module, so that `functional_call` substitutes parameters for all of `Task.loss`."""

    def __init__(self, task: Task, module: nn.Module) -> None:
        super().__init__()
        self.task, self.module = task, module

    def forward(self, batch: Any, samples: int) -> tuple[Tensor, Tensor]:
        """Return the mean loss and its weight, like `compute_raw_loss`."""
        loss = self.task.loss(self.module, batch)
        mean, weight = loss if isinstance(loss, Weighted) else (loss, samples)
        assert isinstance(mean, Tensor), "checked by the dry run"
        if type(self.task).loss is Task.loss and batch[1].dtype in INTEGER_DTYPES:
            weight = (batch[1] != IGNORE_INDEX).sum()
        if isinstance(weight, Tensor):
            return mean, weight.to(mean.device, torch.float64)
        return mean, torch.full((), weight, dtype=torch.float64, device=mean.device)


class ClientNeeded(BaseException):
    """The task asked for its client in a vectorized pass. Its own `except Exception` must not catch this."""


def forbid_client() -> AbstractContextManager[None]:
    """Make `get_federated_client` raise ClientNeeded within the block."""

    def refuse() -> NoReturn:
        raise ClientNeeded

    return provide_client(refuse)


def find_batch_norms(model: FlatModel) -> dict[str, _BatchNorm]:
    """Return the BatchNorm layers that use a batch's own statistics, under each of their names."""
    layers = model.module.named_modules(remove_duplicate=False)
    return {name: layer for name, layer in layers if isinstance(layer, _BatchNorm) and layer.training}


def list_statistics(model: FlatModel) -> list[str]:
    """Return the keys of the buffers that BatchNorm layers update in training."""
    layers = find_batch_norms(model)
    return [BUFFER + name for name in model.layout.buffers if name.rpartition(".")[0] in layers]


def can_vmap(model: FlatModel, options: ComputeOptions) -> bool:
    """Return whether the vectorized pass honors these options and the model's layers."""
    if any(map(_is_padded_embedding, model.module.modules())):
        return False  # `vmap` honors padding_idx only for the first client
    layers = find_batch_norms(model).values()
    if len(set(layers)) < len(layers) or any(layer.momentum is None for layer in layers):
        return False  # `functional_call` does not restore a layer with two names; a cumulative average calls `float`
    needs_loop = options.compile or options.activation_checkpointing or options.profile or options.loader.num_workers
    return not needs_loop and options.precision == "float32"


def _is_padded_embedding(layer: nn.Module) -> bool:
    return isinstance(layer, nn.Embedding) and layer.padding_idx is not None and layer.weight.requires_grad


def should_vmap(model: FlatModel, context: Context) -> bool:
    """Return whether to vectorize over a worker's clients instead of training them sequentially."""
    return can_vmap(model, context.task._compute) and (context.device != CPU or model.layout.size <= MAX_VMAP_ELEMENTS)


def require_constant_buffers(model: FlatModel, buffers: Tensors, exempt: Collection[str] = ()) -> None:
    """Raise NotVectorizable if the model's buffers, which all clients share, differ from `buffers`."""
    for name, buffer in model.buffers():
        if name not in exempt and not same_bits(buffer, buffers[name]):
            raise NotVectorizable(
                f"the forward pass modifies the buffer {name.removeprefix(BUFFER)}, which the clients would share"
            )


def check_vmap(context: Context, model: FlatModel, split: Split, samples: Tensor) -> None:
    """Run a trial pass for two clients, which also triggers 0.4 s of torch imports. Raises NotVectorizable."""
    parameters = [p.detach().expand(2, *p.shape).clone().requires_grad_() for p in model.trained.values()]
    passes, half = StackedPasses(context.task, model, 2), samples[: len(samples) // 2]
    if not can_vmap(model, context.task._compute):
        return
    with context.randomness():
        passes.gradients(parameters, stack_batches(context, split, [samples, samples]), len(samples), (0, 1))
    passes.require_constant_buffers()
    if len(half) and can_pad(context, model, split, half):
        model.module.eval()  # without dropout
        with prefer_deterministic_kernels():
            (_, ((single, weight), _)), (_, ((filled, _), _)) = (
                passes.gradients(parameters, stack_batches(context, split, [half, others]), len(others), (0, 1))
                for others in (half, samples)
            )
        model.module.train()
        if weight and not isclose(single, filled, rel_tol=LOSS_TOLERANCE):
            raise NotVectorizable("the model's output for a sample depends on the other samples in the batch")


def can_pad(context: Context, model: FlatModel, split: Split, samples: Tensor) -> bool:
    """Return whether a batch can be padded with samples whose target the loss ignores.

    This holds for the default loss with integer targets, if the model treats samples independently.
    """
    if type(context.task).loss is not Task.loss or context.task.quantiles or find_batch_norms(model):
        return False
    return context.batch(split, samples[:1])[1].dtype in INTEGER_DTYPES


def stack_batches(context: Context, split: Split, samples: Sequence[Tensor]) -> Any:
    """Stack the clients' batches into tensors [clients, samples, …], padding the smaller ones.

    Raises:
        NotVectorizable: The batches contain non-tensors or differ in shape.
    """
    sizes = [len(indices) for indices in samples]
    largest = max(sizes)
    if min(sizes) == largest:
        return _stack_equal_batches(context, split, samples)
    filled = [torch.cat([indices, indices[:1].expand(largest - len(indices))]) for indices in samples]
    inputs, targets = _stack_equal_batches(context, split, filled)
    padding = torch.arange(largest) >= torch.tensor(sizes)[:, None]
    ignored = padding.to(targets.device).view(*padding.shape, *[1] * (targets.dim() - 2))
    return inputs, targets.long().masked_fill(ignored, IGNORE_INDEX)


def _stack_equal_batches(context: Context, split: Split, samples: Sequence[Tensor]) -> Any:
    if context.collate is default_collate:
        joined = context.batch(split, torch.cat(list(samples)))
        return map_batch(joined, lambda part: _require_tensor(part).unflatten(0, (len(samples), -1)))
    batches = [context.batch(split, indices) for indices in samples]
    parts: list[list[Tensor]] = []
    for batch in batches:
        parts.append([])
        map_batch(batch, lambda part: parts[-1].append(_require_tensor(part)))
    if len({tuple(part.shape for part in client_parts) for client_parts in parts}) > 1:
        raise NotVectorizable("the clients' batches differ in shape; pad all samples to one length in Task.collate")
    stacked = map(torch.stack, zip(*parts, strict=True))
    return map_batch(batches[0], lambda part: next(stacked))


def _require_tensor(part: Any) -> Tensor:
    if not isinstance(part, Tensor):
        raise NotVectorizable(f"the clients' batches contain a {type(part).__name__}, but only tensors can be stacked")
    return part

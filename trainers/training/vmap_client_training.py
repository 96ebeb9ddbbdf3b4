"""Local training of several clients at once, with stacked weights and one optimizer."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from itertools import chain, islice
from typing import Any

import torch
from torch import Tensor, nn

from ripieno.trainers.models.flat_parameters import FlatModel
from ripieno.trainers.optimizing.optimizer_construction import (
    make_optimizer,
    resolve_group_options,
    set_options,
    step_once,
)
from ripieno.trainers.tensors.device_transfer import copy_to_host
from ripieno.trainers.tensors.safetensors_encoding import Tensors
from ripieno.trainers.training.local_training_results import TrainingPlan, TrainingResult
from ripieno.trainers.training.subset_loader import SubsetLoader
from ripieno.trainers.training.training_step import BatchResult
from ripieno.trainers.training.vmap_forward_backward import Gradients, StackedPasses, can_pad, stack_batches
from ripieno.trainers.training.worker_context import Context


def train_stacked(
    model: FlatModel,
    context: Context,
    clients: Sequence[SubsetLoader],
    plan: TrainingPlan,
    into: Tensor,
    steps: int | None,
    scheduled: Mapping[str, Any],
) -> tuple[Sequence[TrainingResult], Tensors]:
    """Train clients at once from the loaded weights, for `steps` steps or else the plan's epochs.

    The optimizer must be elementwise. The final parameters are written to `into` [clients, P]. Call this inside
    `context.randomness()`.

    Returns:
        Each client's result, and `StackedPasses.statistics` on the host.
    Raises:
        NotVectorizable, MetricsInvalid, OptimizerInvalid.
    Exact: Equals sequential training up to rounding and dropout masks. Clients do not affect each other.
    Cost: One pass per step of the longest training. Without padding (`can_pad`), one per distinct batch size in a
        step.
    """
    longest_first = sorted(range(len(clients)), key=lambda client: -clients[client].batches)
    stack, passes = _Stack(model, longest_first, plan), StackedPasses(context.task, model, len(clients))
    set_options(stack.optimizer, scheduled)
    orders = [islice(chain.from_iterable(map(client.parts, range(steps or plan.epochs))), steps) for client in clients]
    results: list[list[BatchResult]] = [[] for _ in clients]
    split = clients[0].split
    fill = can_pad(context, model, split, clients[0].indices)
    while stack.clients:
        found, waiting = _StepGradients(), list(range(len(stack.clients)))
        while waiting:  # a batch of weight 0 is not a step: its client moves on to the next batch
            drawn = [(row, next(orders[stack.clients[row]], None)) for row in sorted(waiting)]
            waiting = []
            for rows, samples in _group_by_size(drawn, fill):
                batches = stack_batches(context, split, samples)
                owners = [stack.clients[row] for row in rows]
                gradients, losses = passes.gradients(stack.select_parameters(rows), batches, len(samples[0]), owners)
                for row, (mean, weight), indices in zip(rows, losses, samples, strict=True):
                    results[stack.clients[row]].append(BatchResult(mean if weight else 0.0, weight, len(indices)))
                waiting += found.add(gradients, rows, [bool(weight) for _, weight in losses])
        active = sorted(found.places)
        if len(active) < len(stack.clients):
            stack.copy_out([row for row in range(len(stack.clients)) if row not in found.places], into)
            stack.keep(active)
        if active:
            stack.step(found.gather(active))
    passes.require_constant_buffers()
    trained = [TrainingResult(own, client.batches) for own, client in zip(results, clients, strict=True)]
    return trained, copy_to_host(passes.statistics)


class _Stack:
    """Parameters stacked as [clients, *shape], with one optimizer. `clients` lists the client of each row.

    Row arguments are sorted. Selecting leading rows does not copy.
    """

    def __init__(self, model: FlatModel, clients: Sequence[int], plan: TrainingPlan) -> None:
        self.clients = clients
        self._first = [parameter.detach().clone() for parameter in model.trained.values()]
        self._parameters = [nn.Parameter(first.expand(len(clients), *first.shape).clone()) for first in self._first]
        own = resolve_group_options(plan.optimizer, [piece.name for piece in model.layout.pieces])
        self.optimizer = make_optimizer(plan.optimizer, self._parameters, own)
        self._pull = plan.proximal

    def select_parameters(self, rows: Sequence[int]) -> Sequence[Tensor]:
        """Return leaf tensors for these rows; selecting all rows does not copy."""
        if len(rows) == len(self.clients):
            return self._parameters
        return [_select_rows(parameter.detach(), rows).requires_grad_() for parameter in self._parameters]

    def step(self, gradients: Gradients) -> None:
        for parameter, gradient, first in zip(self._parameters, gradients, self._first, strict=True):
            if gradient is not None:
                # as for matrices; match the layout once instead of transposing in every step
                if gradient.stride() != parameter.stride():
                    parameter.data = torch.empty_like(gradient).copy_(parameter.data)
                if self._pull:
                    gradient.add_(parameter.detach() - first, alpha=self._pull)
            parameter.grad = gradient
        step_once(self.optimizer)

    def copy_out(self, rows: Sequence[int], into: Tensor) -> None:
        """Write the parameters of these rows to their clients' rows of `into`."""
        for row in rows:
            parts = into[self.clients[row]].split_with_sizes([first.numel() for first in self._first])
            for part, parameter in zip(parts, self._parameters, strict=True):
                part.view(parameter.shape[1:]).copy_(parameter.detach()[row])

    def keep(self, rows: Sequence[int]) -> None:
        """Drop all other rows, including their optimizer state."""
        self.clients = [self.clients[row] for row in rows]
        for parameter in self._parameters:
            parameter.grad = None
            parameter.data = _select_rows(parameter.data, rows)
            memory = self.optimizer.state.get(parameter, {})
            memory.update(
                {name: _select_rows(value, rows) for name, value in memory.items() if value is not None and value.dim()}
            )


def _select_rows(tensor: Tensor, rows: Sequence[int]) -> Tensor:
    return tensor[: len(rows)] if not rows or rows[-1] == len(rows) - 1 else tensor[rows]


def _group_by_size(
    drawn: Sequence[tuple[int, Tensor | None]], fill: bool
) -> Iterator[tuple[Sequence[int], Sequence[Tensor]]]:
    """Group rows by batch size, or all together if `fill`. Rows without a batch are skipped."""
    by_size: dict[int, list[tuple[int, Tensor]]] = {}
    for row, samples in drawn:
        if samples is not None:
            by_size.setdefault(0 if fill else len(samples), []).append((row, samples))
    for group in by_size.values():
        yield [row for row, _ in group], [samples for _, samples in group]


class _StepGradients:
    """The gradients of one step, gathered from several passes. `places` maps a stack row to its position."""

    def __init__(self) -> None:
        self.places: dict[int, int] = {}
        self._parts: list[Gradients] = []
        self._passed = 0

    def add(self, gradients: Gradients, rows: Sequence[int], counts: Sequence[bool]) -> Sequence[int]:
        """Add one pass's gradients. Return the rows whose batch had weight 0."""
        self._parts.append(gradients)
        self.places |= {row: self._passed + index for index, row in enumerate(rows) if counts[index]}
        self._passed += len(rows)
        return [row for row, count in zip(rows, counts, strict=True) if not count]

    def gather(self, rows: Sequence[int]) -> Gradients:
        """Return the gradients of these rows, without copying if one pass produced exactly them."""
        if len(self._parts) == 1 and len(rows) == self._passed:
            return self._parts[0]
        joined: list[Tensor | None] = []
        for parts in zip(*self._parts, strict=True):
            present = [part for part in parts if part is not None]
            joined.append(
                torch.cat(present)[[self.places[row] for row in rows]] if len(present) == len(parts) else None
            )
        return joined

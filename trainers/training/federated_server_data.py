"""The proxy dataset: a few labeled samples on the server, for evaluating and fine-tuning aggregated models."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field, replace
from itertools import islice
from math import ceil, isfinite, nan, sqrt
from typing import Any, NamedTuple, TypeGuard

import torch
from torch import Tensor

from ripieno.trainers.data.proxy_sampling import ProxySamples
from ripieno.trainers.models.batch_norm_statistics import find_batch_norms, update_batch_norm
from ripieno.trainers.models.flat_parameters import FlatModel
from ripieno.trainers.tasks.dataset_splits import Split
from ripieno.trainers.tasks.metric_accumulation import MetricState
from ripieno.trainers.tensors.safetensors_encoding import Tensors
from ripieno.trainers.training.divided_evaluation import BatchEvaluation, compute_mean_loss
from ripieno.trainers.training.divisible_batches import iter_passes, load_divisible, run_divisible_backward
from ripieno.trainers.training.local_training_results import TrainingPlan
from ripieno.trainers.training.subset_loader import SubsetLoader
from ripieno.trainers.training.training_loop_options import TrainOptions
from ripieno.trainers.training.training_step import Batch, TrainingStep, combine_results
from ripieno.trainers.training.worker_context import Context
from ripieno.trainers.weights.flat_parameter_layout import BUFFER, PARAMETERS

FOLDS = 10
RUNNING_STATISTICS = (".running_mean", ".running_var")
GOLDEN_RATIO = (1 + sqrt(5)) / 2  # its multiples spread evenly modulo 1


class ProxyScore(NamedTuple):
    """A model's result on the server's proxy data.

    Attributes:
        loss: Mean loss.
        accuracy: Mean of the task's metric named `accuracy`, or NaN if it has none.
        samples: Number of samples.
    """

    loss: float
    accuracy: float
    samples: int

    def is_below(self, other: ProxyScore) -> bool:
        """Test whether the accuracy is significantly lower than another.

        Args:
            other: The score to compare with.

        Returns:
            True if it is lower by more than two standard errors.
        """
        # a custom accuracy may be a percentage
        error = sqrt(max(other.accuracy * (1 - other.accuracy), 0.0) / self.samples)
        return self.accuracy < other.accuracy - 2 * error


@dataclass(frozen=True, slots=True)
class Proxy:
    """A seeded subset of a split, loaded on first use; see `Context.draw_proxy`.

    Attributes:
        arguments: The arguments of `Task.model`.
        samples: The size of the subset.
        fixed_tensors: Entries for frozen parameters, used if the weights passed in have none.
        part: If set, these samples are used instead of the whole subset.
        uses_batch_statistics: Where BatchNorm layers train, they normalize by each batch, also in evaluation.
    """

    context: Context
    arguments: Mapping[str, Any]
    split: Split
    samples: int
    fixed_tensors: Tensors = field(default_factory=dict)
    balanced: bool = True
    simulated: bool = False
    part: ProxySamples | None = None
    uses_batch_statistics: bool = False

    def loss_and_gradient(self, weights: Tensors, batch: Any) -> tuple[float, Tensor]:
        """Return the loss and the flat gradient [P], on the weights' device. Eval mode keeps the buffers."""
        model = self._load_for_evaluation(weights)
        with self.context.randomness():
            loss = run_divisible_backward(self.context, model.module, batch)
        if not weights[PARAMETERS].is_cpu:
            return loss, model.take_flat_gradient()[0]
        return loss, model.take_gradient()[PARAMETERS]

    def run_training_pass(self, weights: Tensors, batch: Any) -> tuple[Tensor, Tensors]:
        """Return the flat gradient [P] in training mode, and the buffers after that pass. Uses the global RNGs."""
        model = self._load_model(weights)
        run_divisible_backward(self.context, model.module, batch)
        taken = model.take_gradient()
        return taken[PARAMETERS], {name: tensor for name, tensor in taken.items() if name.startswith(BUFFER)}

    def judge(self, weights: Tensors) -> ProxyScore:
        """Evaluate the weights on all samples."""
        task, model, indices = self.context.task, self._load_model(weights), self._mix(self.drawn)
        model.module.eval()
        evaluation = BatchEvaluation(
            self.context, model.module, self.split, "metrics", lambda _, batch: task.metrics(model.module, batch)
        )
        with self.context.evaluation_mode():
            loss = compute_mean_loss(self.context, model.module, self.split, indices)
            collected = MetricState()
            for size, metrics in evaluation.iter_metrics(indices):
                collected.add(metrics, size)
        return ProxyScore(loss, collected.means().get("accuracy", nan), len(self.drawn.indices))

    def compute_loss(self, weights: Tensors) -> float:
        """Return the loss of `judge`, without calling `Task.metrics`."""
        indices = self._mix(self.drawn)
        if len(indices) == 1:  # a loss that calls squeeze() fails on one sample
            indices = indices.repeat(2)
        if self.uses_batch_statistics:
            indices = self._avoid_single_sample(indices)
        module = self._load_for_evaluation(weights).module
        with self.context.evaluation_mode():
            return compute_mean_loss(self.context, module, self.split, indices)

    def batches(self, batch_size: int, epochs: int) -> Iterator[Any]:
        """Yield the batches of all epochs."""
        data, epochs = self._make_loader(batch_size, epochs)
        steps = (indices for epoch in range(epochs) for indices in data.steps(epoch))
        return (load_divisible(self.context, self.split, indices) for indices in steps)

    def iter_stratified_batches(self, batch_size: int, count: int) -> Iterator[Any]:
        """Yield batches that each span the samples evenly. They hold all samples once, if those fit and weigh alike."""
        size = min(max(batch_size, 2), len(self.drawn.indices))
        for number in range(count):
            yield load_divisible(self.context, self.split, self.drawn.resample(size, (0.5 + number * GOLDEN_RATIO) % 1))

    def estimate_statistics(self, weights: Tensors, batch_size: int) -> Tensors:
        """Return the weights with the running statistics of these samples in each BatchNorm layer that trains."""
        model = self._load_model(weights)
        if not (layers := [layer for layer in find_batch_norms(model.module) if layer.training]):
            return weights
        batches = self.iter_stratified_batches(batch_size, ceil(len(self._mix(self.drawn)) / batch_size))
        passes = (part for batch in batches for part in iter_passes(self.context, batch))
        with self.context.randomness(), self.context.division.guard_training(model.module):
            update_batch_norm(model.module, self.context.task, passes, layers)
        statistics = {name: tensor for name, tensor in model.buffers() if name.endswith(RUNNING_STATISTICS)}
        device = weights[PARAMETERS].device
        return {**weights, **{name: tensor.to(device, copy=True) for name, tensor in statistics.items()}}

    def trained(self, weights: Tensors, batch_size: int, plan: TrainingPlan) -> Tensors:
        """Return the weights after fine-tuning on the proxy dataset in train mode; NaN if it diverges."""
        model = self._load_model(weights)
        optimizer, (data, epochs) = model.optimizer(plan.optimizer), self._make_loader(batch_size, plan.epochs)
        step = TrainingStep(model, TrainOptions(), self.context, optimizer, split=self.split, proximal=plan.proximal)
        step.step_optimizer = plan.step
        batches = (Batch(indices) for epoch in range(epochs) for indices in data.steps(epoch))
        with self.context.randomness():
            seen = combine_results(step.run(islice(batches, plan.max_steps)))
        return model.weights() if isfinite(seen.loss) else {**weights, PARAMETERS: weights[PARAMETERS] * nan}

    def fit_batch_size(self, batch_size: int) -> int:
        """Return the nearest larger size that leaves no batch of one sample, on which BatchNorm cannot train."""
        samples = len(self.drawn.indices)
        return next((size for size in range(max(batch_size, 2), samples) if samples % size != 1), samples)

    def halve(self) -> list[Proxy]:
        """Return two stratified halves, which are the same in every round."""
        return [replace(self, part=half) for half in self.drawn.split(2)]

    @property
    def drawn(self) -> ProxySamples:
        return self.part or self.context.draw_proxy(self.split, self.samples, self.balanced, self.simulated)

    @property
    def changes_class_shares(self) -> bool:
        """True if all classes count equally, although the split is imbalanced."""
        if not self.balanced:
            return False
        matched = replace(self, balanced=False).drawn
        return matched.weights is not None and matched.majority < 1

    def _mix(self, samples: ProxySamples) -> Tensor:
        """Return the indices to evaluate. Classes are mixed, because a loss may depend on a batch's composition."""
        indices, random = samples.repeat(), torch.Generator().manual_seed(0)
        return indices if samples.weights is None else indices[torch.randperm(len(indices), generator=random)]

    def _make_loader(self, batch_size: int, epochs: int) -> tuple[SubsetLoader, int]:
        """Return a loader and its epochs. Weighted samples form one long epoch, so that rare ones take turns."""
        size = len(self.drawn.indices)
        loader = SubsetLoader(self.context, self.split, self.drawn.repeat(epochs * size), min(batch_size, size))
        return loader, epochs if self.drawn.weights is None else min(epochs, 1)

    def _avoid_single_sample(self, indices: Tensor) -> Tensor:
        """Leave out the last sample if it would be alone in its batch, on which BatchNorm cannot train."""
        size = self.context.division.get_evaluation_size(self.context.evaluation_batch)
        return indices[:-1] if len(indices) > 1 and len(indices) % size == 1 else indices

    def _load_for_evaluation(self, weights: Tensors) -> FlatModel:
        model = self._load_model(weights)
        norms = find_batch_norms(model.module) if self.uses_batch_statistics else []
        layers = [layer for layer in norms if layer.training]
        model.module.eval()
        for layer in layers:
            layer.train()
        return model

    def _load_model(self, weights: Tensors) -> FlatModel:
        model = self.context.model(self.arguments)
        model.load({**self.fixed_tensors, **weights}, is_watched=False)
        return model


def is_weighted(proxy: object) -> TypeGuard[Proxy]:
    """Return whether a proxy set follows a split that is imbalanced, lacks a class or has no labels."""
    return isinstance(proxy, Proxy) and proxy.drawn.weights is not None

"""The proxy dataset: a few labeled samples on the server, for evaluating and fine-tuning aggregated models."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from math import nan, sqrt
from typing import Any, NamedTuple

from torch import Tensor

from ripieno.trainers.models.flat_parameters import FlatModel
from ripieno.trainers.tasks.dataset_splits import Split
from ripieno.trainers.tasks.losses import compute_mean_loss, run_batch_backward
from ripieno.trainers.tasks.metric_accumulation import MetricState
from ripieno.trainers.tensors.safetensors_encoding import Tensors
from ripieno.trainers.training.local_training_results import TrainingPlan
from ripieno.trainers.training.subset_loader import SubsetLoader
from ripieno.trainers.training.training_loop_options import TrainOptions
from ripieno.trainers.training.training_step import Batch, TrainingStep
from ripieno.trainers.training.worker_context import Context
from ripieno.trainers.weights.flat_parameter_layout import PARAMETERS


class ProxyScore(NamedTuple):
    """A model's result on the server's proxy data.

    Attributes:
        loss: Mean loss.
        accuracy: Mean accuracy, or NaN if the task has no such metric.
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
    """A class-balanced, seeded subset of a split, loaded on first use. Any method may raise LabelsMissing.

    Attributes:
        arguments: The arguments of `Task.model`.
        samples: The size of the subset.
        fixed_tensors: Entries for frozen parameters, used if the weights passed in have none.
    """

    context: Context
    arguments: Mapping[str, Any]
    split: Split
    samples: int
    fixed_tensors: Tensors = field(default_factory=dict)

    def loss_and_gradient(self, weights: Tensors, batch: Any) -> tuple[float, Tensor]:
        """Return the loss and the flat gradient [P], in eval mode so that buffers do not change."""
        model = self._load_model(weights)
        model.module.eval()
        with self.context.randomness():
            loss, _ = run_batch_backward(self.context.task, model.module, batch)
        return loss.item(), model.take_gradient()[PARAMETERS]

    def judge(self, weights: Tensors) -> ProxyScore:
        """Evaluate the weights on all samples."""
        task, model = self.context.task, self._load_model(weights)
        model.module.eval()
        with self.context.evaluation_mode():
            loss = compute_mean_loss(task, model.module, self.context.batches(self.split, self._indices))
            collected = MetricState()
            for size, batch in self.context.batches(self.split, self._indices):
                collected.add(task.metrics(model.module, batch), size)
        return ProxyScore(loss, collected.means().get("accuracy", nan), len(self._indices))

    def batches(self, batch_size: int, epochs: int) -> Iterator[Any]:
        """Yield the batches of all epochs."""
        data = self._make_loader(batch_size)
        return (batch for epoch in range(epochs) for _, batch in data.epoch(epoch))

    def trained(self, weights: Tensors, batch_size: int, plan: TrainingPlan) -> Tensors:
        """Return the weights after fine-tuning on the proxy dataset in train mode."""
        model = self._load_model(weights)
        optimizer, data = model.optimizer(plan.optimizer), self._make_loader(batch_size)
        step = TrainingStep(model, TrainOptions(), self.context, optimizer, split=self.split, proximal=plan.proximal)
        step.step_optimizer = plan.step
        with self.context.randomness():
            list(step.run(Batch(indices) for epoch in range(plan.epochs) for indices in data.steps(epoch)))
        return model.weights()

    @property
    def _indices(self) -> Tensor:
        return self.context.balanced(self.split, self.samples)

    def _make_loader(self, batch_size: int) -> SubsetLoader:
        return SubsetLoader(self.context, self.split, self._indices, batch_size)

    def _load_model(self, weights: Tensors) -> FlatModel:
        model = self.context.model(self.arguments)
        model.load({**self.fixed_tensors, **weights})
        return model

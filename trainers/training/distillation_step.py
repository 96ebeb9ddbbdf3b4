"""A training step toward a teacher's stored predictions."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from torch import Tensor, nn

from ripieno.trainers.mixed_precision import autocast
from ripieno.trainers.standalone_predictor import INDEPENDENT_LOGITS, MIN_PROBABILITY, PROBABILITIES
from ripieno.trainers.tasks.losses import start_loss
from ripieno.trainers.tasks.metrics import count_cross_entropy_targets
from ripieno.trainers.tasks.model_outputs import get_logits
from ripieno.trainers.tensors.device_transfer import Scalar
from ripieno.trainers.training.training_step import TrainingStep


@dataclass(frozen=True, slots=True)
class Teacher:
    """A teacher's predictions for all training samples, and their part in the student's loss.

    Attributes:
        predictions: Class probabilities [N, classes], or values [N, outputs].
        share: The weight of the teacher's term. The labels' term has the rest.
        kind: "probabilities" or "independent_logits" if the student returns those; see `find_output_kind`.
    """

    predictions: Tensor
    is_regression: bool
    share: float
    temperature: float
    kind: str = ""

    def compute_loss(self, outputs: Tensor, indices: Tensor) -> Tensor:
        """Return the mean squared error, or T² times the KL divergence at temperature T (Hinton et al. 2015)."""
        targets = self.predictions[indices].to(outputs.device)
        if self.kind == INDEPENDENT_LOGITS:
            softened = (targets.logit(1e-7) / self.temperature).sigmoid()
            logits = outputs.reshape(targets.shape) / self.temperature
            return self.temperature**2 * nn.functional.binary_cross_entropy_with_logits(logits, softened)
        if self.kind == PROBABILITIES:
            outputs = outputs.clamp_min(MIN_PROBABILITY).log()
        if self.is_regression:
            return nn.functional.mse_loss(outputs.reshape(targets.shape), targets)
        softened = (targets.log() / self.temperature).softmax(dim=1)
        predicted = (outputs / self.temperature).log_softmax(dim=1)
        return self.temperature**2 * nn.functional.kl_div(predicted, softened, reduction="batchmean")


class DistillationStep(TrainingStep):
    """A step on (1 - share)·`Task.loss` + share·`Teacher.compute_loss`.

    Cost: A second pass through the model, unless the task's loss is plain cross entropy.
    """

    def __init__(self, teacher: Teacher, *args: Any, **options: Any) -> None:
        super().__init__(*args, **options)
        self._teacher = teacher

    def _forward(self, indices: Tensor, batch: Any = None) -> tuple[Tensor, Scalar]:
        task, module, teacher = self.context.task, self.model.module, self._teacher
        batch = self._load_batch(indices) if batch is None else batch
        with autocast(self.precision, self.context.device):
            outputs = get_logits(task._compute_outputs(module, batch)).to(teacher.predictions.dtype)
            loss = teacher.share * teacher.compute_loss(outputs, indices)
            if teacher.share < 1:
                loss = loss + (1 - teacher.share) * self._compute_label_loss(batch, outputs)
        return loss, indices.numel()

    def _compute_label_loss(self, batch: Any, outputs: Tensor) -> Tensor:
        task, module = self.context.task, self.model.module
        if self._teacher.is_regression or task._has_custom_loss:
            loss, weight = start_loss(task, module, batch, len(outputs))
        else:
            targets = task._align_targets(module, batch)
            loss = nn.functional.cross_entropy(outputs, targets)
            weight = count_cross_entropy_targets(targets, len(targets))
        return loss if weight else outputs.new_zeros(())

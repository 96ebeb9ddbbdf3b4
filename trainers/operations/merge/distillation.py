"""Distillation: one source, trained further toward the predictions of the ensemble of all sources."""

from __future__ import annotations

from collections.abc import Mapping
from math import inf, isfinite
from typing import Any, Literal

import msgspec
import torch
from torch import Tensor

from ripieno.trainers.hooks.step_hooks import LoopHooks
from ripieno.trainers.merging.ensembles.ensemble_weight_fitting import fit_ensemble_weights
from ripieno.trainers.merging.method_registry import DISTILL
from ripieno.trainers.models.reserved_kwarg_names import KIND
from ripieno.trainers.operations.evaluate import validate_weights
from ripieno.trainers.operations.merge.best_source import score_metrics
from ripieno.trainers.operations.merge.ensemble import collect_member_predictions, describe_members
from ripieno.trainers.operations.operation_interface import Json, Outputs
from ripieno.trainers.operations.predict import compute_predictions
from ripieno.trainers.operations.search.trial_training import TrialParams, TrialSchedule, train_segment
from ripieno.trainers.tasks.dataset_splits import Split
from ripieno.trainers.tasks.output_kinds import OUTPUT_KINDS
from ripieno.trainers.tensors.safetensors_encoding import Tensors
from ripieno.trainers.training.distillation_step import DistillationStep, Teacher
from ripieno.trainers.training.worker_context import Context

AUTO_RATES = (3e-5, 3e-4, 3e-3)
"""AdamW's usual rates for pretrained transformers, for smaller models and for tiny ones."""

COSINE = TrialSchedule({"name": "CosineAnnealingLR", "T_max": "100%"}, "round")


class DistillParams(msgspec.Struct, frozen=True):
    """Parameters of the "distill" operation.

    Attributes:
        members: Each source's `Task.model` arguments.
        best: Index of the source with the best `metric` on validation data, which becomes the student.
        options: Overrides of the `DISTILL` defaults.
    """

    members: list[dict[str, Any]]
    best: int
    metric: str
    mode: Literal["min", "max"]
    options: dict[str, Any] = {}


def distill_ensemble(inputs: Mapping[str, Tensors], params: Mapping[str, Json], context: Context) -> Outputs:
    """Weight the inputs "source.<n>" by their "predictions.<n>" as an ensemble, and output its student's "weights".

    With `lr: auto`, the student is trained at each of `AUTO_RATES` until its validation score falls.

    Metrics:
        weight.<n>: Each member's weight in the teacher.
        lr: The rate of the output. It is 0 if no training beat the best source, which is then the output.
    Raises:
        OptionInvalid, PredictionsInvalid, WeightsMismatch.
    Cost: One pass over the training split for each member with a weight, and the trainings. One model is loaded at a
        time, beside the teacher's predictions for that split.
    Source: Hinton, Vinyals, Dean 2015, arXiv:1503.02531.
    """
    request = msgspec.convert(params, DistillParams)
    options = DISTILL.options(request.options)
    predicted = collect_member_predictions(inputs, len(request.members), context)
    shares = fit_ensemble_weights(options["weights"], predicted).tolist()
    predictions = _predict_training_split(inputs, request, shares, context)
    described = describe_members(inputs["predictions.0"])
    kind = OUTPUT_KINDS[described[KIND]] if KIND in described else ""
    teacher = Teacher(predictions, predicted.is_regression, options["teacher"], options["temperature"], kind)

    start = inputs[f"source.{request.best}"]
    kept, kept_lr = {name: tensor.clone() for name, tensor in start.items()}, 0.0
    best_score, previous_score = _score(start, request, context), -inf
    for lr in AUTO_RATES if options["lr"] == "auto" else [options["lr"]]:
        student = _train_student(start, teacher, _plan_training(request, options, lr), context)
        score = -inf if student is None else _score(student, request, context)
        if student is not None and score > best_score:
            kept, kept_lr, best_score = dict(student), lr, score
        if student is None or score < previous_score:
            break
        previous_score = score
    return {"weights": kept}, {**{f"weight.{number}": share for number, share in enumerate(shares)}, "lr": kept_lr}


def _predict_training_split(
    inputs: Mapping[str, Tensors], request: DistillParams, shares: list[float], context: Context
) -> Tensor:
    """Return the weighted mean of the members' probabilities or values, float32 [N, outputs]."""
    samples, mean = torch.arange(context.samples(Split.TRAIN)), torch.zeros(())
    for number, (arguments, share) in enumerate(zip(request.members, shares, strict=True)):
        if share > 0:
            model = context.model(arguments)
            model.load(inputs[f"source.{number}"])
            found = compute_predictions(model, Split.TRAIN, samples, context)
            mean = mean + share * found["values" if "values" in found else "probabilities"].float()
    return mean


def _plan_training(request: DistillParams, options: Mapping[str, Any], lr: float) -> TrialParams:
    return TrialParams(
        number=0,
        start=0.0,
        end=options["epochs"],
        optimizer={"name": "adamw", "lr": lr},
        schedule=COSINE,
        batch_size=options["batch_size"],
        validation=None,
        model=request.members[request.best],
    )


def _train_student(start: Tensors, teacher: Teacher, plan: TrialParams, context: Context) -> Tensors | None:
    """Return the trained weights, or None if the training diverged."""
    model = context.model(plan.model)
    model.load(start)
    hooks = LoopHooks(model, context, {}, local=False)
    step = DistillationStep(teacher, model, plan, context, model.optimizer(plan.optimizer), hooks)
    return model.weights() if isfinite(train_segment(step, plan, {}).loss) else None


def _score(weights: Tensors, request: DistillParams, context: Context) -> float:
    """Return a student's score on the validation split. Higher is better."""
    model, samples = context.model(request.members[request.best]), range(context.samples(Split.VALIDATION))
    metrics = validate_weights(model, weights, samples, context, request.metric)
    return score_metrics(metrics, request.metric, request.mode)

"""Single steps of a run, tried on a few samples. Each raises Unfit with what to mend."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils.data import default_collate

from trainers.data.batches import samples_at
from trainers.data.likeness import number_of
from trainers.errors import FiguresInvalid, NotTogether
from trainers.kinds.kind import Json
from trainers.kinds.predict import predict, predictions_of
from trainers.merging.errors import PredictionsInvalid
from trainers.merging.intervals import require_enough
from trainers.merging.predicted import Predicted
from trainers.models.flat import FlatModel
from trainers.optimizing.optimizers import memory_of, step_once
from trainers.randomness import seeded
from trainers.rehearsal.data import FEW, dataset_problem, labels_at_hand, spread
from trainers.rehearsal.part import Part
from trainers.rehearsal.told import described, told
from trainers.rehearsal.twins import Twins
from trainers.rehearsal.unfit import RAISED, TooFew, Unfit, calling
from trainers.tasks.calls import CallUnknown
from trainers.tasks.collected import Collected
from trainers.tasks.figures import IGNORED
from trainers.tasks.losses import loss_and_weight
from trainers.tasks.order import has_own_order
from trainers.tasks.split import Split
from trainers.tasks.task import Task
from trainers.training.context import Context
from trainers.training.precision import autocast
from trainers.training.stacked_passes import pass_for_two


def count_samples(context: Context, split: Split) -> int:
    """Of a split that can be drawn from."""
    call = f"{type(context.task).__name__}.data({split})"
    with calling(call):
        dataset = context.dataset(split)
    if problem := dataset_problem(dataset):
        raise Unfit(f"{call} {problem}")
    with calling(f"len() of what {call} returned"):
        count = len(dataset)  # type: ignore[arg-type]  # torch's Dataset does not declare __len__
    if count:
        look = batch_of if context.collate is default_collate else _try_collate
        look(context, split, spread(dataset, FEW))
    return count


def batch_of(context: Context, split: Split, indices: Tensor) -> Any:
    """These samples as a batch."""
    remedy = (
        ". Samples are to be tensors, arrays or numbers, of equal shapes, or your Task.collate makes a batch of them"
    )
    with calling(f"making a batch of {type(context.task).__name__}.data({split})", remedy):
        return context.batch(split, indices)


def _try_collate(context: Context, split: Split, indices: Tensor) -> None:
    """That the task's own makes a batch of these samples, and the same one again. Raises Unfit."""

    def number(read: Callable[[], Any]) -> float:
        with seeded(context.run_seed, context.device):
            return number_of(len(indices), read())

    data = f"{type(context.task).__name__}.data({split})"
    with calling(f"reading samples of {data}"):  # before collate can have changed them
        samples = [number(partial(samples_at, context.dataset(split), indices)) for _ in range(2)]
    first = number(partial(batch_of, context, split, indices))
    with suppress(*RAISED):
        if samples[0] != samples[1] or number(partial(context.batch, split, indices)) == first:
            return
    raise Unfit(
        f"{type(context.task).__name__}.collate() makes another batch of the same samples the second time, as "
        "evaluations and resumed runs would see. Let it change none of the samples (no pop(), nothing in place), "
        "and draw from the global generators, which are seeded"
    )


def require_order(context: Context, split: Split, count: int) -> None:
    """That an order of the task's own has an epoch's samples, and the same ones each time. Raises Unfit."""
    if not has_own_order(context.task, context.dataset(split)):
        return
    call = f"{type(context.task).__name__}.order()"
    with calling(call):
        first, again = (context.shuffled(split, torch.arange(count), context.run_seed) for _ in range(2))
    if not torch.equal(first, again):
        raise Unfit(
            f"{call} gives another order of the same epoch the second time, and workers would not agree on it. Let it "
            "draw from the global generators, which are seeded, and go by nothing that changes"
        )


def take_gradient(context: Context, part: Part, twins: Twins, split: Split, indices: Tensor) -> Tensor:
    """Of the loss of these samples, in train mode, after the first weights; it is thrown away. Returns the samples."""
    model = twins.used
    batch = batch_of(context, split, indices)
    call = f"{type(context.task).__name__}.loss()"
    model.load(twins.first)
    with (
        calling(call, f", given {described(batch)} of data({split})"),
        context.randomness(),
        autocast(part.precision, context.device),
    ):
        loss, weight = loss_and_weight(context.task, model.module, batch, len(indices))
    if not weight:
        return indices  # nothing in them counts
    if problem := _no_loss(loss):
        raise Unfit(f"{call} returned {problem}")
    assert isinstance(loss, Tensor)
    with calling(f"the backward pass of {call}"):
        torch.autograd.backward(loss)
        if part.parted:
            model.require_unchanged(twins.first)
        else:
            model.weights()
        model.take_gradient()
    for name, part_of_task in vars(context.task).items():
        if isinstance(part_of_task, nn.Module) and any(p.grad is not None for p in part_of_task.parameters()):
            raise Unfit(
                f"{call} goes through self.{name}, which is no part of what {type(context.task).__name__}.model() "
                "returns: nothing trains it, and no file keeps it. Make it part of the model, or freeze it: "
                "requires_grad_(False)"
            )
    return indices


def take_two(context: Context, twins: Twins, split: Split, indices: Tensor) -> None:
    """Gradients of two clients in one pass, each of these samples."""
    twins.used.load(twins.first)
    try:
        pass_for_two(context, twins.used, split, indices)
    except NotTogether as error:
        raise Unfit(str(error)) from error


def take_metrics(context: Context, model: FlatModel, split: Split, indices: Tensor) -> frozenset[str]:
    """Their names, of these samples. Raises TooFew: the task's summary cannot be made of them."""
    task = type(context.task).__name__
    collected, call = Collected(), f"{task}.metrics()"
    with torch.no_grad():  # as in an evaluation: of data that require a gradient the batch does not
        batch = batch_of(context, split, indices)
    with calling(call, f", given {described(batch)} of data({split})"), context.judging():
        try:
            figures: object = context.task.metrics(model.module.eval(), batch)
        except RuntimeError as error:
            if "require grad" not in str(error):
                raise
            raise Unfit(
                f"{call} takes a derivative, and evaluations record no gradients. Open torch.enable_grad() around it, "
                "and let what it is taken along require one: x.requires_grad_()"
            ) from error
    try:
        collected.add(figures, len(indices))
        collected.require_summary(context.task)
        with context.randomness():
            return frozenset((*collected.sums, *collected.figures(context.task)))
    except FiguresInvalid as error:
        raise Unfit(str(error).replace("Task.", f"{task}.", 1)) from error
    except RAISED as error:
        whole = len(indices) == context.samples(split)
        raise (Unfit if whole else TooFew)(f"{task}.summary() raises {told(error)}", raised=True) from error


def require_classes(context: Context, model: FlatModel, split: Split, indices: Tensor) -> None:
    """That cross entropy takes the class of every sample, where it is the loss and the classes cost nothing to know.

    indices: samples of which the model shows how many it tells apart.
    """
    if type(context.task).loss is not Task.loss or (labels := labels_at_hand(context.dataset(split))) is None:
        return
    try:
        inputs, _ = context.batch(split, indices)
        with context.randomness(), torch.no_grad():
            classes = model.module.eval()(inputs).shape[1]
    except RAISED:  # will be told of the loss, or the metrics
        return
    wrong = ((labels != IGNORED) & ((labels < 0) | (labels >= classes))).nonzero()
    if len(wrong):
        first = int(wrong[0])
        raise Unfit(
            f"{type(context.task).__name__}.data({split}) has the class {int(labels[first])} (of sample {first:,}), "
            f"but the model tells {classes} classes apart, 0 to {classes - 1}"
        )


def take_step(model: FlatModel, settings: Mapping[str, Any]) -> None:
    """By this optimizer, along a gradient of zeros."""
    parameters = model.trained
    with calling(f"stepping this model by {settings['name']!r}"):
        optimizer = model.optimizer(settings)
        for parameter in parameters.values():
            parameter.grad = torch.zeros_like(parameter)
        step_once(optimizer)
        memory_of(optimizer, parameters)


def take_predictions(context: Context, part: Part, count: int) -> None:
    """What is predicted on validation data, and whether there can be a mean of it."""
    span: dict[str, Json] = {"split": Split.VALIDATION, "start": 0, "count": min(count, FEW), "model": dict(part.model)}
    with calling("an ensemble"):
        outputs, _ = predict({"weights": context.new_model(part.model).weights()}, span, context)
        predictions = outputs["predictions"]
        (predicted,) = (value for name, value in predictions.items() if name != "targets")
        Predicted.of([predicted] * 2, predictions["targets"], context.task.quantiles)
        require_enough(count, context.task.quantiles)


def take_classes(context: Context, part: Part) -> None:
    """Whether a class is right for each sample."""
    with calling("predicting"):
        try:
            predictions_of(context.new_model(part.model), Split.VALIDATION, torch.arange(1), context, classes=True)
        except (PredictionsInvalid, CallUnknown) as error:
            raise Unfit("only a class is right or wrong, and the task is no classification") from error


def _no_loss(loss: object) -> str:
    """Why this cannot be lowered by its gradient, as what was returned; "" if it can."""
    if not isinstance(loss, Tensor):
        return f"{type(loss).__name__}, and a loss is a tensor"
    if loss.dim():
        return f"a tensor of shape {list(loss.shape)}, and a loss is one number: take its mean()"
    if not loss.is_floating_point():
        return f"a number of {loss.dtype}, and a loss is a real one"
    if not loss.requires_grad:
        return (
            "a number that no gradient flows from: it does not depend on a trainable parameter, or was detached on the "
            "way (detach(), item(), no_grad())"
        )
    if not bool(loss.isfinite()):
        return f"{loss.item()} for the first weights, before any step: look at the data, and at how the model begins"
    return ""

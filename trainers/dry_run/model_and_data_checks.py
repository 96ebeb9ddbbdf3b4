"""The individual checks of the dry run. Each runs on a few samples and raises CheckFailed with the fix."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from itertools import combinations
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils.data import DataLoader, Dataset, IterableDataset, Subset, TensorDataset, default_collate

from ripieno.trainers.data.arrow.dataset import ArrowData
from ripieno.trainers.data.batch_collation import load_samples
from ripieno.trainers.data.class_agreement import ClassesDiffer
from ripieno.trainers.data.class_labels import LABEL_ATTRIBUTES
from ripieno.trainers.data.dataset_comparison import fingerprint_batch
from ripieno.trainers.data.dataset_interface import describe_dataset, unwrap_subsets
from ripieno.trainers.data.sharded_dataset import Shards, count_random_access
from ripieno.trainers.dry_run.errors import (
    USER_ERRORS,
    CheckFailed,
    TooFewSamples,
    describe_batch,
    describe_user_error,
    report_user_errors,
)
from ripieno.trainers.dry_run.input_and_report_types import DryRunPlan, Metrics
from ripieno.trainers.dry_run.state_dict_completeness import ModelPair
from ripieno.trainers.errors import DataInvalid, MetricsInvalid, NotVectorizable, PredictionsInvalid, RebatchRefused
from ripieno.trainers.merging.ensembles.conformal_intervals import require_calibration_samples
from ripieno.trainers.mixed_precision import autocast
from ripieno.trainers.model_interface import find_differences
from ripieno.trainers.models.flat_parameters import FlatModel
from ripieno.trainers.models.reserved_kwarg_names import MEMBERS
from ripieno.trainers.operations.evaluate import collect_metrics
from ripieno.trainers.operations.merge.ensemble import collect_member_predictions, describe_members
from ripieno.trainers.operations.operation_interface import Json
from ripieno.trainers.operations.predict import compute_predictions, predict
from ripieno.trainers.optimizing.optimizer_construction import export_optimizer_state, step_once
from ripieno.trainers.rng_seeding import seed_rngs
from ripieno.trainers.tasks.dataset_splits import Split
from ripieno.trainers.tasks.example_model_inputs import CallUnknown
from ripieno.trainers.tasks.huggingface import HuggingFaceTask
from ripieno.trainers.tasks.huggingface_chat import find_chat_column
from ripieno.trainers.tasks.huggingface_rows import read_row
from ripieno.trainers.tasks.losses import compute_raw_loss
from ripieno.trainers.tasks.metric_accumulation import MetricState
from ripieno.trainers.tasks.metrics import IGNORE_INDEX
from ripieno.trainers.tasks.model_outputs import get_class_scores
from ripieno.trainers.tasks.sample_costs import read_sample_costs
from ripieno.trainers.tasks.sample_order import has_custom_order
from ripieno.trainers.tasks.task_base_class import Task
from ripieno.trainers.training.prediction_checks import require_plain_inputs, require_servable
from ripieno.trainers.training.rebatch_choice import find_obstacle
from ripieno.trainers.training.vmap_forward_backward import check_vmap
from ripieno.trainers.training.worker_context import Context

SHARD_CHECK_S = 0.1
"""Time for comparing a split's shards with their declared sizes. The others are compared when the run reads them."""

DRY_RUN_SAMPLES = 8
"""Samples in a dry-run batch, spread over the split. If these fail, a full batch decides."""

CHECKED_CONVERSATIONS = 2_000


def count_samples(context: Context, split: Split) -> int:
    """Check that a split is a usable dataset and return its length."""
    call = f"{type(context.task).__name__}.data({split})"
    with report_user_errors(call):
        try:
            dataset = context.dataset(split)
        except ClassesDiffer as error:
            raise CheckFailed(str(error)) from None
    if problem := diagnose_dataset(dataset):
        raise CheckFailed(f"{call} {problem}")
    with report_user_errors(f"len() of {call}"):
        count = len(dataset)  # type: ignore[arg-type]  # torch's Dataset does not declare __len__
    if count:
        load = load_checked_batch if context.collate is default_collate else _try_collate
        load(context, split, pick_spaced_indices(dataset, DRY_RUN_SAMPLES))
        if isinstance(dataset, Shards):
            with report_user_errors(call):
                dataset._check_sizes(SHARD_CHECK_S)
        task = context.task
        if (
            isinstance(task, HuggingFaceTask)
            and not task._overrides("collate")
            and find_chat_column(task, read_row(task, dataset[0]))
        ):
            for indices in pick_spaced_indices(dataset, CHECKED_CONVERSATIONS).split(DRY_RUN_SAMPLES):
                load_checked_batch(context, split, indices)
    return count


def require_same_order(context: Context, splits: Sequence[Split]) -> None:
    """Check that the splits agree on the index of each class and on the order of their columns."""
    found = {
        f"{type(context.task).__name__}.data({split})": describe_dataset(context.dataset(split)) for split in splits
    }
    for first, second in combinations(found, 2):
        for difference in find_differences(found[first], found[second]):
            if difference.is_reordering or difference.renumbers_classes:
                raise CheckFailed(f"{difference.describe(first, second)}. Use one list for all splits")


def load_checked_batch(context: Context, split: Split, indices: Tensor) -> Any:
    """Load these samples as a batch."""
    fix = ". Samples must be tensors, arrays or numbers of equal shapes; otherwise define Task.collate"
    fix = "" if isinstance(context.task, HuggingFaceTask) else fix
    with report_user_errors(f"making a batch of {type(context.task).__name__}.data({split})", fix):
        return context.batch(split, indices)


def _try_collate(context: Context, split: Split, indices: Tensor) -> None:
    """Check that a custom `Task.collate` works and is repeatable."""

    def compute_fingerprint(read: Callable[[], Any]) -> float:
        with seed_rngs(context.run_seed, context.device):
            return fingerprint_batch(len(indices), read())

    data = f"{type(context.task).__name__}.data({split})"
    with report_user_errors(f"reading samples of {data}"):  # before collate can modify them
        samples = [compute_fingerprint(partial(load_samples, context.dataset(split), indices)) for _ in range(2)]
    first = compute_fingerprint(partial(load_checked_batch, context, split, indices))
    with suppress(*USER_ERRORS):
        if samples[0] != samples[1] or compute_fingerprint(partial(context.batch, split, indices)) == first:
            return
    raise CheckFailed(
        f"{type(context.task).__name__}.collate() returns a different batch when called again on the same samples, "
        "which would affect evaluations and resumed runs. Do not modify the samples (no pop(), nothing in place), "
        "and use only the global random generators, which are seeded"
    )


def require_order(context: Context, split: Split, count: int) -> None:
    """Check that a custom `Task.order` is valid and repeatable."""
    if not has_custom_order(context.task, context.dataset(split)):
        return
    call = f"{type(context.task).__name__}.order()"
    with report_user_errors(call):
        first, second = (context.shuffled(split, torch.arange(count), context.run_seed) for _ in range(2))
    if not torch.equal(first, second):
        raise CheckFailed(
            f"{call} returns a different order when called again for the same epoch, so workers would disagree. "
            "Use only the global random generators, which are seeded, and no mutable state"
        )


def require_costs(context: Context) -> None:
    """Check that `Task.sample_costs` is valid and repeatable."""
    call = f"{type(context.task).__name__}.sample_costs()"
    data = context.dataset(Split.TRAIN)
    with report_user_errors(call):
        first, second = (read_sample_costs(context.task, data, context.samples(Split.TRAIN)) for _ in range(2))
    if first is not None and (second is None or not torch.equal(first, second)):
        raise CheckFailed(
            f"{call} returns other costs when called again, so workers would disagree. Compute them from the data, "
            "without timing or random numbers"
        )


def require_cutter(context: Context, plan: DryRunPlan, model: FlatModel) -> None:
    """Check that the model's training batches can be grouped by length."""
    with report_user_errors(f"{type(context.task).__name__}.sample_costs()"):
        cause = find_obstacle(context, model.module.train(), plan.batch_size)
    if cause:
        raise CheckFailed(str(RebatchRefused(plan.rebatch, cause)))


def take_gradient(context: Context, part: DryRunPlan, pair: ModelPair, split: Split, indices: Tensor) -> Tensor:
    """Compute and discard a gradient at the initial weights, in train mode. Return `indices`."""
    model = pair.used
    batch = load_checked_batch(context, split, indices)
    call = f"{type(context.task).__name__}.loss()"
    model.load(pair.first)
    with (
        report_user_errors(call, f", given {describe_batch(batch)} of data({split})"),
        context.randomness(),
        autocast(context.task._compute.precision if part.precision == "float32" else part.precision, context.device),
    ):
        loss, weight = compute_raw_loss(context.task, model.module, batch, len(indices))
    if not weight:
        return indices  # the batch has zero weight
    if problem := _diagnose_loss(loss):
        raise CheckFailed(f"{call} returned {problem}")
    assert isinstance(loss, Tensor)
    with report_user_errors(f"the backward pass of {call}"):
        torch.autograd.backward(loss)
        if part.separate_aggregator:
            model.require_unchanged(pair.first)
        else:
            model.weights()
        model.take_gradient()
    for name, attribute in vars(context.task).items():
        if isinstance(attribute, nn.Module) and any(p.grad is not None for p in attribute.parameters()):
            raise CheckFailed(
                f"{call} uses self.{name}, which is not part of the module that {type(context.task).__name__}.model() "
                "returns, so it would be neither trained nor saved. Make it part of the model, or freeze it with "
                "requires_grad_(False)"
            )
    return indices


def check_vectorized_pass(context: Context, pair: ModelPair, split: Split, indices: Tensor) -> None:
    """Compute two clients' gradients on these samples in one vectorized pass."""
    pair.used.load(pair.first)
    try:
        check_vmap(context, pair.used, split, indices)
    except NotVectorizable as error:
        raise CheckFailed(str(error)) from error


def check_task_metrics(context: Context, model: FlatModel, split: Split, indices: Tensor) -> frozenset[str]:
    """Evaluate these samples and return the metric names. Raises TooFewSamples if `Task.summary` may need more."""
    task = type(context.task).__name__
    collected, call = MetricState(), f"{task}.metrics()"
    with torch.no_grad():  # as in evaluation, the batch does not require grad even if the data does
        batch = load_checked_batch(context, split, indices)
    with report_user_errors(call, f", given {describe_batch(batch)} of data({split})"), context.evaluation_mode():
        try:
            metrics: object = context.task._bind_split(split).metrics(model.module.eval(), batch)
        except RuntimeError as error:
            if "require grad" not in str(error):
                raise
            raise CheckFailed(
                f"{call} computes a gradient, but evaluation runs under no_grad(). Wrap that code in "
                "torch.enable_grad() and call requires_grad_() on its input"
            ) from error
    try:
        collected.add(metrics, len(indices))
        collected.require_summary(context.task)
        with context.randomness():
            return frozenset((*collected.sums, *collected.compute_metrics(context.task)))
    except MetricsInvalid as error:
        raise CheckFailed(str(error).replace("Task.", f"{task}.", 1)) from error
    except USER_ERRORS as error:
        saw_all = len(indices) == context.samples(split)
        raise (CheckFailed if saw_all else TooFewSamples)(
            f"{task}.summary() raises {describe_user_error(error)}", raised=True
        ) from error


def require_classes(context: Context, model: FlatModel, split: Split, indices: Tensor) -> None:
    """Check that all labels are valid classes, if the loss is the default and labels are cheap to read.

    The number of classes is taken from the model's output for `indices`.
    """
    if type(context.task).loss is not Task.loss or (labels := find_cheap_labels(context.dataset(split))) is None:
        return
    try:
        inputs, targets = context.batch(split, indices)
        is_table = type(unwrap_subsets(context.dataset(split))) is ArrowData  # its labels precede its transform
        if context.task.quantiles or (is_table and targets.flatten().tolist() != labels[indices].flatten().tolist()):
            return
        with context.randomness(), torch.no_grad():
            classes = get_class_scores(model.module.eval()(inputs)).shape[1]
    except USER_ERRORS:  # the loss or metrics check reports this error
        return
    invalid = ((labels != IGNORE_INDEX) & ((labels < 0) | (labels >= classes))).nonzero()
    if len(invalid):
        first = int(invalid[0])
        raise CheckFailed(
            f"{type(context.task).__name__}.data({split}) has the label {int(labels[first])} in sample {first:,}, "
            f"but the model outputs {classes} classes, 0 to {classes - 1}. "
            "Renumber the labels, or give the model more outputs"
        )


def take_step(model: FlatModel, settings: Mapping[str, Any]) -> None:
    """Take one optimizer step with zero gradients."""
    parameters = model.trained
    with report_user_errors(f"a step of the optimizer {settings['name']!r}"):
        optimizer = model.optimizer(settings)
        for parameter in parameters.values():
            parameter.grad = torch.zeros_like(parameter)
        step_once(optimizer)
        export_optimizer_state(optimizer, parameters)


def check_ensemble_predictions(context: Context, part: DryRunPlan, count: int) -> None:
    """Check that the model's validation predictions can be ensembled."""
    span: dict[str, Json] = {
        "split": Split.VALIDATION,
        "start": 0,
        "count": min(count, DRY_RUN_SAMPLES),
        "model": dict(part.model),
    }
    with report_user_errors("an ensemble"):
        outputs, _ = predict({"weights": context.new_model(part.model).weights()}, span, context)
        predictions = outputs["predictions"]
        collect_member_predictions({"predictions.0": predictions}, 1, context)
        require_calibration_samples(count, context.task.quantiles)
        ensemble = context.new_model({MEMBERS: [part.model], **describe_members(predictions)})
        # The task must accept the ensemble's plain tensor, also where a member returns an object with logits.
        samples = range(min(count, context.evaluation_batch))
        collect_metrics(ensemble, Split.VALIDATION, samples, context)


def check_model_calls(context: Context, plan: DryRunPlan, model: FlatModel, metrics: Metrics) -> None:
    """Check that the default metrics and the registered model call the model as the loss does."""
    skipping = sorted({"accuracy", "coverage"} & {name for names in metrics.values() for name in names})
    with report_user_errors("calling the model without its loss"):
        try:
            if skipping:
                require_plain_inputs(context, model.module, f"the default metric {skipping[0]}")
            if plan.registers:
                require_servable(context, model.module)
        except DataInvalid as error:
            raise CheckFailed(str(error)) from error


def check_classification(context: Context, part: DryRunPlan) -> None:
    """Check that the model's predicted classes can be read, as negative flips require."""
    with report_user_errors("predicting"):
        try:
            compute_predictions(context.new_model(part.model), Split.VALIDATION, torch.arange(1), context, classes=True)
        except (PredictionsInvalid, CallUnknown) as error:
            cause = error.problem if isinstance(error, PredictionsInvalid) else error.reason
            raise CheckFailed(
                f"merge.negative_flips cannot get the predicted classes: {cause}. Fix this, or remove "
                "merge.negative_flips"
            ) from error


def _diagnose_loss(loss: object) -> str:
    """Describe a returned value that cannot serve as a loss; "" if it can."""
    if not isinstance(loss, Tensor):
        return f"{type(loss).__name__}, but the loss must be a tensor"
    if loss.dim():
        return f"a tensor of shape {list(loss.shape)}, but the loss must be a scalar: take its mean()"
    if not loss.is_floating_point():
        return f"a tensor of {loss.dtype}, but the loss must be floating-point"
    if not loss.requires_grad:
        return (
            "a tensor that does not require grad: it depends on no trainable parameter, or was detached "
            "(detach(), item(), no_grad())"
        )
    if not bool(loss.isfinite()):
        return f"{loss.item()} at the initial weights: check the data and the model's initialization"
    return ""


def diagnose_dataset(dataset: object) -> str:
    """Explain why this is not a map-style dataset, as a predicate that follows "data(…)"; "" if it is one."""
    advice = "return a map-style dataset with __len__ and __getitem__"
    if dataset is None:
        return f"returned None; {advice}"
    if isinstance(dataset, DataLoader):
        return "returned a DataLoader; return the dataset itself, because Ripieno makes the batches"
    if isinstance(dataset, IterableDataset):
        kind = f"{_describe_type(dataset)}, an IterableDataset, whose samples cannot be indexed"
        return f"returned {kind}; {advice}. For streamed data, use ripieno.data.Shards, which loads one shard at a time"
    if hasattr(dataset, "iloc"):  # pandas: len() counts rows, but [] selects columns
        return (
            f"returned {_describe_type(dataset)}, whose [] selects columns, not samples; return TensorDataset(inputs, "
            "targets) instead"
        )
    if isinstance(dataset, Mapping):
        return f"returned {_describe_type(dataset)}, which is indexed by key; {advice}"
    missing = [name for name in ("__len__", "__getitem__") if not hasattr(dataset, name)]
    return f"returned {_describe_type(dataset)}, which has no {' and no '.join(missing)}; {advice}" if missing else ""


def pick_spaced_indices(dataset: Dataset[Any], count: int) -> Tensor:
    """Return up to `count` >= 1 indices, evenly spaced over the samples that allow cheap random access."""
    samples = count_random_access(dataset)
    if samples <= count:
        return torch.arange(samples)
    return torch.linspace(0, samples - 1, count, dtype=torch.float64).round().long()


def find_cheap_labels(dataset: Dataset[Any]) -> Tensor | None:
    """Return the class labels, int64 [samples], if they are available without loading samples; else None."""
    if isinstance(dataset, Subset):
        inner = find_cheap_labels(dataset.dataset)
        return None if inner is None else inner[torch.as_tensor(dataset.indices)]
    try:
        found = next((getattr(dataset, name) for name in LABEL_ATTRIBUTES if hasattr(dataset, name)), None)
        if found is None and type(dataset) is TensorDataset:
            found = dataset.tensors[-1]
        labels = torch.as_tensor(found)
    except Exception:  # a user's property may raise anything, and the run may never need it
        return None
    classes = labels.dim() == 1 and not (
        labels.is_floating_point() or labels.is_complex() or labels.dtype == torch.bool
    )
    return labels.long() if classes else None


def _describe_type(dataset: object) -> str:
    name = type(dataset).__name__
    return f"{'an' if name[:1] in 'AEIOU' else 'a'} {name}"

"""Checks that a model's predictions, without its loss and its training data, mean what its scores did."""

from __future__ import annotations

from math import isclose
from typing import Any

import torch
from torch import nn

from ripieno.trainers.data.dataset_interface import describe_dataset, unwrap_subsets
from ripieno.trainers.errors import DataInvalid
from ripieno.trainers.model_interface import TARGET_TRANSFORM, find_differences
from ripieno.trainers.tasks.data_seeding import load_split
from ripieno.trainers.tasks.example_model_inputs import transforms_inputs_in_loss
from ripieno.trainers.tasks.huggingface import HuggingFaceTask
from ripieno.trainers.tasks.huggingface_interface import require_same_tokens
from ripieno.trainers.tasks.lightning.forward_redirection import get_step_owner
from ripieno.trainers.tasks.lightning.hooks import overrides
from ripieno.trainers.tasks.lightning.task import LightningTask
from ripieno.trainers.tasks.task_base_class import Task
from ripieno.trainers.training.task_interface import (
    MAX_PROBED_PARAMETERS,
    PROBED_SAMPLES,
    describe_interface,
    describe_targets,
    find_split,
)
from ripieno.trainers.training.worker_context import Context


def has_custom_predict(task: Task, module: nn.Module) -> bool:
    """Return whether the user's code makes the predictions' columns, or at least has the last word on them."""
    if isinstance(task, LightningTask) and type(task).predict is LightningTask.predict:
        return overrides(get_step_owner(module), "predict_step")
    return type(task).predict is not Task.predict


def require_servable(context: Context, module: nn.Module) -> None:
    """Raise DataInvalid if a registered model would skip a transform of its inputs, or answer in other units."""
    if not has_custom_predict(context.task, module):
        require_plain_inputs(context, module, "the registered model", only_pairs=True)
    if problem := describe_targets(context, module)[1]:
        raise DataInvalid(*problem.split(": ", 1))


def require_predictable(context: Context, module: nn.Module) -> None:
    """Raise DataInvalid if `predict` would prepare the model's inputs in another way than its training did."""
    if not has_custom_predict(context.task, module):
        require_plain_inputs(context, module, "predict")
    _require_trained_preprocessing(context)


def require_plain_inputs(context: Context, module: nn.Module, skipped_by: str, *, only_pairs: bool = False) -> None:
    """Raise DataInvalid if the loss transforms the model's inputs, and `Task.metrics` does not show that to others.

    Args:
        skipped_by: What would then skip the transform, for the message.
        only_pairs: Accept any batch but (inputs, targets). A loss must cut such a batch into both.
    """
    task = context.task
    if task._has_custom_metrics or task._has_custom_targets or not task._has_custom_loss:
        return
    if (split := find_split(context)) is None:
        return
    is_small = sum(parameter.numel() for parameter in module.parameters()) < MAX_PROBED_PARAMETERS
    batch = context.batch(split, torch.arange(min(context.samples(split), PROBED_SAMPLES if is_small else 2)))
    is_pair = isinstance(batch, tuple | list) and len(batch) == 2
    if (is_pair or not only_pairs) and transforms_inputs_in_loss(task, task._expose_calls(module), batch):
        raise DataInvalid(
            f"{type(task).__name__}.loss",
            f"transforms the model's inputs, which {skipped_by} would skip. Move the transform into the model's "
            "forward method, or put it under `if model.training:` if it is only for training",
        )


def _require_trained_preprocessing(context: Context) -> None:
    """Raise DataInvalid if the task prepares inputs in another way than that with which its model was trained."""
    task, trained = context.task, context.task._trained
    if isinstance(task, HuggingFaceTask):
        require_same_tokens(task, trained)
    if trained.kind != "table" or (split := find_split(context)) is None:
        return
    name = type(task).__name__
    fix = f"restore the data and code of {trained.task}.data, or define {name}.load_files(files)"
    if trained.task != name:  # the model's own task gets the model's preprocessing
        found = [*find_differences(trained, describe_dataset(load_split(task, split)))]
        follows = any(each.subject == "input columns" and each.is_reordering for each in found)
        for difference in found:
            if not follows and difference.subject not in ("classes", TARGET_TRANSFORM):  # both are converted
                raise DataInvalid(f"{name}.data", f"{difference.describe('the model', name)}. To predict, {fix}")
    if trained.fingerprint is None:
        return
    if not isclose(trained.fingerprint, describe_interface(context, None).fingerprint or 0, rel_tol=1e-4):
        problem = "its transform could not be saved with the model, and its rows differ from those of the training"
        raise DataInvalid(f"{name}.data", f"{problem}. To predict, {fix}")


def find_prediction_inverse(context: Context, module: nn.Module) -> list[Any]:
    """Return the inverse transform of the targets for the default `Task.predict`; see `find_target_inverse`.

    That of the model's description applies, unless it has none or the task's data declares one for the same transform.

    Raises:
        DataInvalid: The outputs are in other units than the targets, and cannot be converted.
    """
    task, trained = context.task, context.task._trained
    if has_custom_predict(task, module):
        return []
    if isinstance(task, HuggingFaceTask) or (trained.task and trained.kind != "table"):
        return []
    inverse, problem = trained.target_inverse, trained.target_problem
    if (split := find_split(context)) is not None:
        declares = getattr(unwrap_subsets(context.dataset(split)), "_inverse_transform", None) is not None
        if declares or not trained.describes_targets:
            found = describe_targets(context, module)
            subjects = {each.subject for each in find_differences(trained, describe_dataset(load_split(task, split)))}
            if not subjects & {TARGET_TRANSFORM if trained.describes_targets else "transform"}:
                inverse, problem = found
            elif any(found) and (problem or not trained.describes_targets):
                problem = (
                    f"{type(task).__name__}.data: its transform has changed since the training, so the units of the "
                    "model's outputs are unknown. Restore the data and code of the training"
                )
    if problem:
        raise DataInvalid(*problem.split(": ", 1))
    return inverse

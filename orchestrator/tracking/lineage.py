"""MLflow lineage: a run's datasets and parent models. Writer process only."""

from __future__ import annotations

import hashlib
import json
import logging
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

import torch
from mlflow.data.code_dataset_source import CodeDatasetSource
from mlflow.entities import Dataset, DatasetInput, InputTag, LoggedModelInput
from mlflow.exceptions import MlflowException
from mlflow.utils.mlflow_tags import MLFLOW_DATASET_CONTEXT, MLFLOW_PARENT_RUN_ID
from torch.utils._pytree import tree_leaves

from ripieno.orchestrator.journal.records import Started
from ripieno.orchestrator.models.previous_stage_artifacts import load_task_with_previous
from ripieno.orchestrator.spec.stored_spec_loading import parse_stored
from ripieno.orchestrator.storage.run_folder import RunFolder
from ripieno.orchestrator.tracking.final_results_payload import CHILD, ParentRun
from ripieno.orchestrator.tracking.mlflow_logged_model import find_logged_model
from ripieno.orchestrator.tracking.mlflow_run import MlflowRun
from ripieno.orchestrator.user_code.import_path import add_import_paths
from ripieno.run_logging import mute_logging
from ripieno.trainers import Split, Task
from ripieno.trainers.tensors.safetensors_encoding import view_bytes

CONTEXTS = {Split.TRAIN: "training"}  # MLflow's term
HASHED_SAMPLES = 16
PARENTS = "ripieno.parents"

_log = logging.getLogger("ripieno.tracking")


def log_inputs(
    run: MlflowRun,
    started: Started,
    folder: Path,
    splits: Sequence[str],
    parents: Sequence[ParentRun],
    partition_tags: Mapping[str, str],
) -> None:
    """Log the datasets and parent models, except those that cannot be read here, such as a site's data. Idempotent.

    For `partition_tags`, see `FinalRecord`.

    Cost: Loads the task's data.
    """
    found = run.client.get_run(run.run_id).inputs
    logged = {model.model_id for model in (found.model_inputs if found else [])}
    models = [model_id for model_id in _find_parent_models(run, parents) if model_id not in logged]
    with mute_logging():
        datasets = list(_describe_datasets(started, folder, splits, partition_tags))
    run.client.log_inputs(run.run_id, datasets, [*map(LoggedModelInput, models)])
    if models and (logged_model := find_logged_model(run)) is not None:
        run.client.set_logged_model_tags(logged_model.model_id, {PARENTS: json.dumps(sorted({*models, *logged}))})


def hash_split(task: Task, split: Split) -> tuple[str, int]:
    """Return a hash of the split's size and of evenly spaced samples, and the size."""
    data: Any = task.data(split)
    count = len(data)
    hashed = hashlib.sha256(str(count).encode())
    for number in sorted({count * part // HASHED_SAMPLES for part in range(HASHED_SAMPLES)} if count else ()):
        for leaf in tree_leaves(data[number]):
            hashed.update(view_bytes(leaf) if torch.is_tensor(leaf) else repr(leaf).encode())
    return hashed.hexdigest()[:32], count


def _describe_datasets(
    started: Started, folder: Path, splits: Sequence[str], partition_tags: Mapping[str, str]
) -> Iterator[DatasetInput]:
    if not splits:
        return
    add_import_paths(*started.paths)
    spec = parse_stored(started.spec)
    task_path, task = spec.task, load_task_with_previous(spec, RunFolder(folder))
    source = CodeDatasetSource({"mlflow.source.name": task_path}).to_json()
    for split in map(Split, splits):
        try:
            hashed, samples = hash_split(task, split)
        except Exception:  # the user's code may raise anything
            _log.warning("data_not_described", exc_info=True, extra={"split": split})
            continue
        profile = json.dumps({"num_rows": samples})
        name = task_path.rpartition(":")[2]
        tags = {
            MLFLOW_DATASET_CONTEXT: CONTEXTS.get(split, str(split)),
            **(partition_tags if split is Split.TRAIN else {}),
        }
        yield DatasetInput(
            Dataset(f"{name}.{split}", hashed, "code", source, profile=profile),
            [InputTag(key, value) for key, value in tags.items()],
        )


def _find_parent_models(run: MlflowRun, parents: Sequence[ParentRun]) -> Iterator[str]:
    """Yield the ids of the parent runs' logged models."""
    for parent in dict.fromkeys(parents):
        for run_id in _find_parent_runs(run, parent):
            try:
                found = find_logged_model(MlflowRun(run.client, run_id))
            except MlflowException:
                continue  # the run was deleted
            if found is not None:
                yield found.model_id


def _find_parent_runs(run: MlflowRun, parent: ParentRun) -> Sequence[str]:
    if not parent.child:
        return [parent.run_id]
    try:
        experiment = run.client.get_run(parent.run_id).info.experiment_id
    except MlflowException:
        return []
    query = f"tags.`{MLFLOW_PARENT_RUN_ID}` = '{parent.run_id}' AND tags.`{CHILD}` = '{parent.child}'"
    return [found.info.run_id for found in run.client.search_runs([experiment], query)]

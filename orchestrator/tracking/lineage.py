"""MLflow lineage: a run's datasets and parent models. Writer process only."""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping, Sequence

from mlflow.entities import LoggedModelInput
from mlflow.exceptions import MlflowException
from mlflow.utils.mlflow_tags import MLFLOW_PARENT_RUN_ID

from ripieno.orchestrator.runtime.result_files.final_results_payload import CHILD, ParentRun
from ripieno.orchestrator.tracking.dataset_record import RECORDED, DatasetRecord
from ripieno.orchestrator.tracking.metrics_from_events import Point
from ripieno.orchestrator.tracking.mlflow_run import MlflowRun, make_metric
from ripieno.orchestrator.tracking.mlflow_searches import find_final_model

PARENTS = "ripieno.parents"
DATA = "ripieno.data."
"""The prefix of the tags that describe each split to people."""


def log_datasets(
    run: MlflowRun, datasets: Sequence[DatasetRecord], points: Sequence[Point], partition_tags: Mapping[str, str] = {}
) -> None:
    """Log a run's datasets, and link its model's metrics to the model and to their datasets. Idempotent.

    For `partition_tags`, see `FinalRecord`.
    """
    found = run.client.get_run(run.run_id).inputs
    stored = found.dataset_inputs if found else []
    of_earlier_release = {used.dataset.name for used in stored if all(tag.key != RECORDED for tag in used.tags)}
    datasets = [dataset for dataset in datasets if dataset.name not in of_earlier_release]
    by_split = {dataset.split: dataset for dataset in datasets}
    tags = {DATA + split: dataset.profile.describe() for split, dataset in by_split.items()}
    if datasets:
        inputs = [dataset.to_input(partition_tags if dataset.split == "train" else {}) for dataset in datasets]
        run.client.log_inputs(run.run_id, inputs)
        run.set_tags(tags)
    if (logged := find_final_model(run.client, run.run_id)) is None:
        return
    if tags:
        run.client.set_logged_model_tags(logged.model_id, tags)
    # MLflow fails on a metric that is linked again with another dataset.
    linked = {(metric.key, metric.timestamp, metric.step) for metric in logged.metrics or ()}
    metrics = []
    for point in points:
        if (point.key, point.timestamp_ms, point.step) not in linked:
            dataset = by_split.get(point.key.partition("_")[0])
            name, digest = (dataset.name, dataset.profile.digest) if dataset else (None, None)
            metrics.append(make_metric(point, model_id=logged.model_id, dataset_name=name, dataset_digest=digest))
    run.client.log_batch(run.run_id, metrics=metrics, synchronous=True)


def log_parents(run: MlflowRun, parents: Sequence[ParentRun]) -> None:
    """Log the models from which a run's model derives. Idempotent."""
    found = run.client.get_run(run.run_id).inputs
    logged = {model.model_id for model in (found.model_inputs if found else [])}
    models = [model_id for model_id in _find_parent_models(run, parents) if model_id not in logged]
    if not models:
        return
    if (final := find_final_model(run.client, run.run_id)) is not None:
        run.client.set_logged_model_tags(final.model_id, {PARENTS: json.dumps(sorted({*models, *logged}))})
    run.client.log_inputs(run.run_id, [], [*map(LoggedModelInput, models)])


def _find_parent_models(run: MlflowRun, parents: Sequence[ParentRun]) -> Iterator[str]:
    """Yield the ids of the parent runs' logged models."""
    for parent in dict.fromkeys(parents):
        for run_id in _find_parent_runs(run, parent):
            try:
                found = find_final_model(run.client, run_id)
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

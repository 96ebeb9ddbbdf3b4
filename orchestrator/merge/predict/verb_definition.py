"""The `predict` verb."""

from __future__ import annotations

import json
from collections.abc import Iterator
from copy import copy
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

from ripieno.orchestrator.errors import BadInput
from ripieno.orchestrator.merge.predict.batch_inference import PROGRESS, Prediction
from ripieno.orchestrator.runtime.result_files.result_writer_interface import FinishedRun, Pairs, Results
from ripieno.orchestrator.runtime.strategy.progress_bar_goal import Goal
from ripieno.orchestrator.runtime.verb.initial_weights import resolve_start
from ripieno.orchestrator.runtime.verb.verb_interface import Verb
from ripieno.orchestrator.spec import Predict, Spec
from ripieno.orchestrator.spec.validation_errors import Violation, reject
from ripieno.orchestrator.text_formatting import format_count
from ripieno.orchestrator.train.backup_workers.fixed_backup_workers import First

if TYPE_CHECKING:
    from ripieno.orchestrator.runtime.models.model_reference_resolution import FoundModel
    from ripieno.trainers import Context


def _get_section(spec: Spec) -> Predict:
    assert spec.predict is not None
    return spec.predict


def _encode_source(predict: Predict) -> dict[str, Any]:
    source = predict.model_dump(include={"split", "files", "keep"})
    if predict.format != "parquet":  # stored runs do not have the key
        source["format"] = predict.format
    if predict.encoding != Predict.model_fields["encoding"].default:
        source["encoding"] = predict.encoding
    return source


def _build_strategy(spec: Spec) -> Prediction:
    predict = _get_section(spec)
    return Prediction(_encode_source(predict), predict.model, predict.part_size)


def _describe(spec: Spec) -> Pairs:
    predict = _get_section(spec)
    data = ", ".join(predict.files) or f"the {predict.split} split"
    return [("workers", str(predict.workers)), ("weights", str(predict.start)), ("data", data)]


def _find_model(spec: Spec) -> FoundModel:
    from ripieno.orchestrator.runtime.models.model_reference_resolution import find_models

    state = Path(spec.state)
    return find_models(str(_get_section(spec).start), state, spec.tracking_uri(state), spec.tracking.registry_uri)[0]


def _resolve(spec: Spec) -> Spec:
    """Record the model's description. The journal is kept whole, because it has the parts' checksums."""
    spec = resolve_start(spec)
    predict, model = _get_section(spec), _find_model(spec)
    labels, interface = model.description.labels, model.description.interface.to_json()
    recorded = {
        "model": {**(model.arguments or {}), **predict.model},
        "labels": "" if labels is None else json.dumps(labels),
        "interface": interface,
    }
    return spec.model_copy(update={"predict": predict.model_copy(update=recorded), "keep_journal": "all"})


def _validate(spec: Spec) -> Iterator[Violation]:
    predict = _get_section(spec)
    if predict.start is None:
        yield reject(("predict", "start"), "is missing. Set it to the trained model, such as run:last.")
    if predict.files and predict.split != "test":
        why = (
            "cannot be combined with predict.files, because predictions are made either for files or for a split of "
            "the task's data. Remove one of them."
        )
        yield reject(("predict", "split"), why, ("predict", "files"))
    if not predict.escape_formulas and predict.format != "csv":
        why = f"is false, but only CSV cells are escaped, and predict.format is {predict.format}. Remove the key."
        yield reject(("predict", "escape_formulas"), why, ("predict", "format"))
    if predict.keep and not predict.files:
        why = (
            "lists input columns to copy from predict.files, but predict.files is not set. Remove predict.keep. To add "
            "columns to the output, return them from Task.predict."
        )
        yield reject(("predict", "keep"), why)
    for key in ("frozen", "registered_as"):
        if getattr(predict, key):
            yield reject(("predict", key), "does not apply, because predict trains no model. Remove it.")


def _check(spec: Spec, context: Context | None) -> Iterator[Violation]:
    """Check the model, and predict a few samples. In a chain, the model is new because it is not trained yet."""
    from ripieno.orchestrator.runtime.models.model_mismatch import describe_model_mismatch
    from ripieno.trainers.dry_run import describe_user_error
    from ripieno.trainers.errors import DataInvalid
    from ripieno.trainers.operations.batch_inference import try_prediction
    from ripieno.trainers.training.task_interface import describe_interface

    predict = _get_section(spec)
    try:
        model = None if predict.start is None else _find_model(spec)
    except BadInput as error:
        yield reject(("predict", "start"), f"{str(error).rstrip('.')}.")
        return
    if context is None:
        return
    arguments = {**((model and model.arguments) or {}), **predict.model}
    if model is not None:
        try:
            context.task._restore(model.description.labels, model.description.interface)
        except DataInvalid as error:
            yield reject(("predict", "start"), f"does not suit the task: {error.problem}.", ("task",))
            return
        if why := describe_model_mismatch(context.task, arguments, model.open()):
            yield reject(
                ("predict", "start"),
                f"{why}. Use the task and the model arguments (predict.model) that the model was trained with.",
            )
            return
    try:
        if model is None:
            context = replace(context, task=copy(context.task))  # the other stages share the task
            context.task._trained = describe_interface(context, None)
        try_prediction({**_encode_source(predict), "model": arguments}, context)
    except (Exception, SystemExit) as error:  # the user's code may raise anything
        if spec.resources.per_worker.gpu and not isinstance(error, DataInvalid):
            return  # this check uses the CPU
        key = "files" if predict.files else "split"
        yield reject(("predict", key), f"cannot be predicted: {describe_user_error(error).rstrip('.')}.", ("task",))


def _write_results(finished: FinishedRun) -> Results:
    import pyarrow.parquet as pq

    from ripieno.orchestrator.runtime.result_files.model_lineage import build_start_lineage

    file = finished.files.predictions
    rows, columns = format_count(pq.read_metadata(file).num_rows, "rows"), ", ".join(pq.read_schema(file).names)
    predict = _get_section(finished.spec)
    lineage = build_start_lineage(finished, predict.start)
    output = finished.files.locate_predictions(predict.format)
    return Results(tags=lineage.tags, rows=[("predictions", f"{output} ({rows})"), ("columns", columns)])


PREDICT = Verb(
    _build_strategy,
    lambda spec: First(),
    lambda spec: Goal(PROGRESS, 100.0, "% predicted", "writing the table", rounds=False),
    lambda spec, local: (),
    _describe,
    load_inputs=lambda spec: {"start": _find_model(spec).path},
    results=_write_results,
    resolved=_resolve,
    resolved_keys=("keep_journal", "predict.model", "predict.labels", "predict.interface"),
    keeps_source_models=True,
    validate=_validate,
    preflight=_check,
    dry_run=lambda spec: None,
)

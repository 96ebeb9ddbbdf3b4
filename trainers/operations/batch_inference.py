"""Batch inference: one table row per sample of a split or of new files."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import replace
from typing import Any

import msgspec
import pyarrow as pa
import torch
from torch import Tensor, nn

from ripieno.trainers.data.dataset_interface import read_raw_targets
from ripieno.trainers.data.prediction_inputs import load_new_files
from ripieno.trainers.errors import DataInvalid
from ripieno.trainers.operations.operation_interface import Json, Outputs
from ripieno.trainers.operations.weight_and_optimizer_initialization import initialize
from ripieno.trainers.tabular_files.path_resolution import ENCODING
from ripieno.trainers.tabular_files.prediction_table import INDEX, encode_table, make_table
from ripieno.trainers.tasks.dataset_splits import Split
from ripieno.trainers.tasks.default_prediction_columns import Targets, make_value_columns, prediction_mode
from ripieno.trainers.tensors.safetensors_encoding import Tensors
from ripieno.trainers.training.divided_evaluation import collect_predictions
from ripieno.trainers.training.prediction_checks import find_prediction_inverse, require_predictable
from ripieno.trainers.training.worker_context import Context, SingleItemCache

TRIED_SAMPLES = 2


class PredictRowsParams(msgspec.Struct, frozen=True):
    """Predict `count` samples from index `start`, of `files` or else of `split`.

    Attributes:
        keep: The columns of the files to copy. None copies those that an `ArrowData` does not read.
        format: The format of the run's output, which decides the types of the copied columns.
    """

    model: dict[str, Any]
    split: Split
    files: tuple[str, ...] = ()
    keep: tuple[str, ...] | None = None
    start: int = 0
    count: int = 0
    format: str = "parquet"
    encoding: str = ENCODING


class _Source:
    """The samples to predict. New files take the place of the split, in a context of their own."""

    def __init__(self, request: PredictRowsParams, context: Context) -> None:
        self.task, self.split, self.kept = context.task, request.split, pa.table({})
        self.caches: dict[str, Any] = {}
        self._is_checked = False
        if request.files:
            with context.for_work(0).randomness():
                dataset, self.kept = load_new_files(
                    context.task, request.files, request.keep, request.format, request.encoding
                )
            self.caches = {"_datasets": {self.split: dataset}, "_scored": {}, "_loaders": {}, "_fingerprints": {}}
        context = self.enter(context)
        dataset, self.samples = context.dataset(self.split), context.samples(self.split)
        name = ", ".join(request.files) or f"{type(context.task).__name__}.data({self.split})"
        if not self.samples:
            raise DataInvalid(name, "has no samples to predict")
        self.targets = Targets.from_dataset(dataset)._replace(
            outputs=self.task._trained.classes, from_files=bool(request.files)
        )
        if self.kept.num_columns and len(self.kept) != self.samples:
            problem = f"has {len(self.kept):,} rows, but Task.load_files returns {self.samples:,} samples"
            raise DataInvalid(
                name, f"{problem}, so the input's columns cannot be copied to the predictions. Set predict.keep to []"
            )
        with prediction_mode(context.task, self.targets):
            fingerprint = [*context.fingerprint_split(self.split).values()]
        self.metrics = {"samples": float(self.samples), **({"fingerprint": fingerprint[0]} if fingerprint else {})}

    def enter(self, context: Context) -> Context:
        return replace(context, **self.caches)

    def _check(self, context: Context, module: nn.Module) -> None:
        """Refuse predictions that would skip a transform, and find the conversion to the targets' own units."""
        with context.for_work(0).evaluation_mode():
            require_predictable(context, module.eval())
            self.targets = self.targets._replace(inverse=find_prediction_inverse(context, module))
        self._is_checked = True

    def predict(self, request: PredictRowsParams, context: Context) -> Any:
        """Return the rows of the loaded model. Random numbers depend on the part, and not on the work item."""
        module = context.model(request.model).module
        if not self._is_checked:
            self._check(context, module)
        context = self.enter(context).for_work(request.start)
        span = context.span(self.split, request.start, request.count)
        indices = torch.arange(span.start, span.stop)
        with context.evaluation_mode(), prediction_mode(context.task, self.targets):
            module.eval()
            task = context.task._bind_split(self.split)

            def predict(batch: Any) -> Any:
                return task.predict(module, self.targets.hide_placeholders(batch))

            def collect(batches: Iterator[tuple[int, Any]], order: Tensor | None) -> Any:
                tables = [make_table(predict(batch), size) for size, batch in batches]
                table = pa.concat_tables(tables, promote_options="permissive")
                return table if order is None else table.take(order.numpy())

            table = collect_predictions(context, module, self.split, indices, predict, "rows", collect=collect)
        table = table.add_column(0, INDEX, pa.array(indices.numpy()))
        raw = read_raw_targets(context.dataset(self.split), indices) if self.targets.inverse else None
        if raw is not None and (position := table.schema.get_field_index("target")) >= 0:
            table = table.set_column(position, "target", make_table(make_value_columns(raw, raw), len(raw))["target"])
        for position, name in enumerate(self.kept.column_names, start=1):
            column = self.kept[name].slice(span.start, len(span))
            while name in table.column_names:
                name = f"input_{name}"
            table = table.add_column(position, name, column)
        return table.combine_chunks()


_sources: SingleItemCache[_Source] = SingleItemCache()


def _open_source(request: PredictRowsParams, context: Context) -> _Source:
    # The source keeps its task alive, so the id stays unique.
    key = id(context.task), request.split, request.files, request.keep, request.format, request.encoding
    return _sources.get(key, lambda: _Source(request, context))


def load_predictor(inputs: Mapping[str, Tensors], params: Mapping[str, Json], context: Context) -> Outputs:
    """Output the state dict "given" as "weights". Metrics: samples, and the data's fingerprint if it has one.

    Raises:
        DataInvalid, WeightsMismatch.
    """
    request = msgspec.convert(params, PredictRowsParams)
    metrics = _open_source(request, context).metrics
    return initialize(inputs, {"model": request.model, "splits": (), "source": True}, context)[0], metrics


def predict_rows(inputs: Mapping[str, Tensors], params: Mapping[str, Json], context: Context) -> Outputs:
    """Output the "rows" that `Task.predict` gives for the input "weights". Metrics: as of `load_predictor`.

    Raises:
        DataInvalid, MetricsInvalid, SamplesMissing, WeightsMismatch.
    Memory: One batch's forward pass, plus the rows.
    """
    request = msgspec.convert(params, PredictRowsParams)
    source = _open_source(request, context)
    context.model(request.model).load(inputs["weights"])
    return {"rows": encode_table(source.predict(request, context))}, source.metrics


def try_prediction(params: Mapping[str, Json], context: Context) -> None:
    """Predict the first samples with whichever weights the model has. Raises as `predict_rows`."""
    request = msgspec.convert(params, PredictRowsParams)
    source = _Source(request, context)
    source.predict(msgspec.structs.replace(request, count=min(TRIED_SAMPLES, source.samples)), context)

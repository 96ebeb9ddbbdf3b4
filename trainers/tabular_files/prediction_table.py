"""The result of `Task.predict` as an Arrow table, and that table as a value, which holds only tensors."""

from __future__ import annotations

from collections.abc import Mapping
from math import prod
from typing import Any

import numpy as np
import pyarrow as pa
import torch
from torch import Tensor

from ripieno.trainers.errors import MetricsInvalid
from ripieno.trainers.tasks.metrics import Each
from ripieno.trainers.tensors.safetensors_encoding import Tensors, view_bytes

INDEX = "index"
"""The column with each sample's position in its dataset."""

PREDICT = "Task.predict"


def make_table(columns: Any, rows: int) -> Any:
    """Return the columns of one batch as a `pyarrow.Table`. Raises MetricsInvalid."""
    if not isinstance(columns, Mapping) or not columns:
        given = "no columns" if isinstance(columns, Mapping) else type(columns).__name__
        raise MetricsInvalid(PREDICT, f"{given}; it must return a mapping from column names to one value per sample")
    if INDEX in columns:
        raise MetricsInvalid(PREDICT, f"a column with the reserved name {INDEX!r}; rename the column")
    return pa.table({str(name): _make_column(name, values, rows) for name, values in columns.items()})


def _make_column(name: str, values: Any, rows: int) -> Any:
    values = _to_numpy(values.values if isinstance(values, Each) else values)
    is_sequence = isinstance(values, list | tuple) or (isinstance(values, np.ndarray) and values.ndim)
    if not is_sequence or len(values) != rows:
        given = f"{len(values)} values" if is_sequence else "a single value"
        raise MetricsInvalid(PREDICT, f"{given} as {name!r} for a batch of {rows}; give one value per sample")
    try:
        return _nest(values) if isinstance(values, np.ndarray) else pa.array([*map(_to_python, values)])
    except (pa.ArrowException, OverflowError) as error:
        raise MetricsInvalid(PREDICT, f"values as {name!r} that Parquet cannot store ({error})") from error


def _nest(values: np.ndarray[Any, Any]) -> Any:
    """Return an array [B, …] as nested lists. Their length is not part of the type, since padding varies by batch."""
    nested = pa.array(values.reshape(-1))
    for axis in range(values.ndim - 1, 0, -1):
        offsets = np.arange(prod(values.shape[:axis]) + 1) * values.shape[axis]
        nested = pa.ListArray.from_arrays(pa.array(offsets, pa.int32()), nested)
    return nested


def _to_numpy(values: Any) -> Any:
    """Convert a tensor. Half precision is widened, and a complex number becomes [real, imaginary]."""
    if not isinstance(values, Tensor):
        return values
    values = values.detach().cpu()
    values = torch.view_as_real(values.resolve_conj()) if values.is_complex() else values
    return (values.float() if values.is_floating_point() and values.element_size() < 4 else values).numpy()


def _to_python(value: Any) -> Any:
    if isinstance(value, Mapping):
        return {str(key): _to_python(inner) for key, inner in value.items()}
    if isinstance(value, list | tuple):
        return [*map(_to_python, value)]
    value = _to_numpy(value)
    return value.tolist() if isinstance(value, np.ndarray | np.generic) else value


def encode_table(table: Any) -> Tensors:
    """Return a `pyarrow.Table` as a compressed IPC stream."""
    sink = pa.BufferOutputStream()
    options = pa.ipc.IpcWriteOptions(compression="zstd", use_threads=False)
    with pa.ipc.new_stream(sink, table.schema, options=options) as writer:
        writer.write_table(table)
    return {"arrow": torch.from_numpy(np.frombuffer(sink.getvalue(), np.uint8).copy())}


def decode_table(value: Tensors) -> Any:
    """Return the table of `encode_table`. It does not refer to the value's memory."""
    return pa.ipc.open_stream(bytes(view_bytes(value["arrow"]))).read_all()

"""The CSV or JSON Lines file of a prediction, streamed from its Parquet file."""

from __future__ import annotations

import base64
import json
from collections.abc import Iterable, Iterator, Sequence
from math import isfinite
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq

from ripieno.orchestrator.engine.storage.safe_file_writes import write_durably
from ripieno.orchestrator.runtime.result_files.csv_formatting import CsvFormatter
from ripieno.trainers.tabular_files.json_column import JSON

BATCH_ROWS = 256


def write_as_text(parquet: Path, file_format: str, file: Path, *, escape_formulas: bool = True) -> int:
    """Write a table as "csv" or "jsonl", atomically and in UTF-8. Return the number of escaped CSV cells.

    Raises:
        OSError: A file cannot be read or written.
    Memory: One row group.
    """
    formatter = CsvFormatter(escape_formulas)
    with pq.ParquetFile(parquet) as table:
        names = table.schema_arrow.names
        batches = map(_list_rows, table.iter_batches(BATCH_ROWS))
        texts = _format_csv(names, batches, formatter) if file_format == "csv" else _format_jsonl(names, batches)
        write_durably(file, (text.encode(errors="backslashreplace") for text in texts))
    return formatter.escaped


def _list_rows(batch: Any) -> list[Sequence[Any]]:
    columns = ([_to_plain(value, column.type) for value in column.to_pylist()] for column in batch.columns)
    return list(zip(*columns, strict=True))


def _to_plain(value: Any, kind: Any) -> Any:
    """Return a cell as JSON's types. A float32 gets the fewest digits that identify it."""
    if kind == JSON or value is None or isinstance(value, str | int):
        return value
    if isinstance(kind, pa.BaseExtensionType):
        kind = kind.storage_type
    if isinstance(value, float):
        return float(str(np.float32(value))) if kind == pa.float32() else value
    if pa.types.is_map(kind):
        return {str(key): _to_plain(item, kind.item_type) for key, item in value}
    if isinstance(value, list):
        item_kind = kind.value_type
        return [_to_plain(item, item_kind) for item in value]
    if isinstance(value, dict):
        return {key: _to_plain(item, kind.field(key).type) for key, item in value.items()}
    if isinstance(value, bytes):
        return base64.b64encode(value).decode()
    return value.isoformat() if hasattr(value, "isoformat") else str(value)


def _format_csv(names: Sequence[str], batches: Iterable[list[Sequence[Any]]], formatter: CsvFormatter) -> Iterator[str]:
    yield formatter.format_rows([names])
    for rows in batches:
        yield formatter.format_rows([_format_cell(value) for value in row] for row in rows)


def _format_cell(value: Any) -> Any:
    return _encode_json(value) if isinstance(value, list | dict | bool) else value


def _format_jsonl(names: Sequence[str], batches: Iterable[list[Sequence[Any]]]) -> Iterator[str]:
    for rows in batches:
        yield "".join(_encode_json(dict(zip(names, row, strict=True))) + "\n" for row in rows)


def _encode_json(value: Any) -> str:
    """Return valid JSON, which has no NaN or infinity: those become null."""
    try:
        return json.dumps(value, ensure_ascii=False, allow_nan=False)
    except ValueError:
        return json.dumps(_replace_non_finite(value), ensure_ascii=False)


def _replace_non_finite(value: Any) -> Any:
    if isinstance(value, dict):
        return {key: _replace_non_finite(item) for key, item in value.items()}
    if isinstance(value, list):
        return [*map(_replace_non_finite, value)]
    return None if isinstance(value, float) and not isfinite(value) else value

"""Reading of JSON and JSON Lines files.

pyarrow's reader is not used: it turns strings into timestamps, limits the length of a line, and fails on a column of
mixed types even if that column is not needed.
"""

from __future__ import annotations

import json
import re
from collections import Counter
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from functools import partial
from itertools import islice
from pathlib import Path
from typing import IO, Any

import pyarrow as pa

from ripieno.trainers.errors import DataInvalid
from ripieno.trainers.tabular_files.column_types import find_common_type, mark_exact, mark_hidden, mark_unreadable
from ripieno.trainers.tabular_files.csv_reader import Verbatim
from ripieno.trainers.tabular_files.json_column import JSON, make_json_array
from ripieno.trainers.tabular_files.json_shape import MAX_FIELDS_PER_KEY, ColumnShape
from ripieno.trainers.tabular_files.leaf_layout import LEAF_COLUMNS, is_leaf, iterate_leaf_records, narrow_floats
from ripieno.trainers.tabular_files.path_resolution import ENCODING, get_suffix
from ripieno.trainers.tabular_files.text_decoding import open_text

CHUNK_RECORDS = 1_024  # held as Python objects at a time
CONVERSION_ERRORS = (pa.ArrowException, OverflowError, UnicodeError, RecursionError)
MAX_FIELD_DEPTH = 3  # of the dotted names within a JSON column; each level stores its values again
TOOLS = "tools"  # beside a conversation, this column reaches the chat template, whatever its form


class JsonCells(Verbatim):
    """Columns whose cells keep their own types: a JSON file's are read as `JSON`, and a CSV file's as `Verbatim`."""


def read_json_records(file: Path, strings: Collection[str] = (), encoding: str = ENCODING) -> Any:
    """Read objects, one per line or in an array, as a table. A missing key is a null.

    A .json file may also hold the array under one key, a table in a layout of pandas' `to_json`, or LEAF's users.
    A column of objects has the type `JSON` if `ColumnShape` says so, or if its values have no common type.

    Args:
        strings: Columns to read as strings. Values of other types become their JSON text.
    Raises:
        DataInvalid: The file is not JSON, or does not hold objects.
    Cost: The file is parsed a second time if it has a `JSON` column.
    """
    records, leaf = _open_records(open_text(file, encoding), file)
    columns = _read_columns(_require_objects(records, file), strings, LEAF_COLUMNS if leaf else ())
    if not columns.rows and not leaf:
        raise DataInvalid(str(file), "the file holds no records")
    pairs = columns.finish(lambda: _open_records(open_text(file, encoding), file)[0])
    if leaf:
        pairs = [(field.with_type(narrow_floats(field.type)), column) for field, column in pairs]
    arrays = [column if column.type == field.type else column.cast(field.type) for field, column in pairs]
    return pa.table(arrays, schema=pa.schema([field for field, _ in pairs]))


class _Column:
    """A column that is being read. It stops collecting once it has a `problem`, or once it `is_json`."""

    def __init__(self, name: str, missing_rows: int, *, is_json: bool = False) -> None:
        self.shape = ColumnShape(name)
        self.chunks = [pa.nulls(missing_rows)]
        self.is_json = is_json
        self.problem = ""

    def append(self, values: list[Any], start: int) -> None:
        if self.is_json:
            return
        self.shape.add(values)
        self.is_json = self.shape.needs_json()
        if not self.is_json and not self.problem:
            try:
                self._append_typed(values)
            except CONVERSION_ERRORS as error:
                self.problem = _describe_mismatch(self.chunks, values, start, error)
        if self.problem and self.shape.has_objects:
            self.is_json = True
        if self.is_json:
            self.chunks = []

    def _append_typed(self, values: list[Any]) -> None:
        if not self.shape.is_exact:
            self.chunks = _append_chunk(self.chunks, values)
            return
        self.chunks = _append_chunk(self.chunks, values, self.shape.order_fields(pa.infer_type(values)))
        kind = self.chunks[0].type
        self.is_json = kind != self.shape.order_fields(kind)  # earlier chunks were not yet known to be chat


class _Columns:
    """The columns of the records that have been read, and the number of those."""

    def __init__(self, names: Sequence[str]) -> None:
        self.by_name = {name: _Column(name, 0) for name in names}
        self.rows = 0

    def finish(self, reopen: Callable[[], Iterator[Any]], depth: int = 0) -> list[tuple[Any, Any]]:
        """Return each column's field and values. `reopen` yields the records again."""
        texts = _read_json_columns(reopen, [name for name, column in self.by_name.items() if column.is_json])
        pairs = []
        for name, column in self.by_name.items():
            if column.is_json:
                pairs.append((pa.field(name, JSON), texts[name]))
            elif column.problem:
                pairs.append((mark_unreadable(pa.field(name, pa.null()), column.problem), pa.nulls(self.rows)))
            else:
                field = pa.field(name, column.chunks[0].type)
                pairs.append((mark_exact(field) if column.shape.is_exact else field, pa.chunked_array(column.chunks)))
        if depth < MAX_FIELD_DEPTH:
            for name, values in texts.items():
                pairs += [pair for pair in _extract_fields(name, values, depth) if pair[0].name not in self.by_name]
        return pairs


def _require_objects(records: Iterator[Any], file: Path) -> Iterator[dict[str, Any]]:
    for number, record in enumerate(records, 1):
        if not isinstance(record, dict):
            problem = f'record {number} is {json.dumps(record)[:40]}, but must be an object such as {{"x": 1}}'
            raise DataInvalid(str(file), problem)
        yield record


def _read_columns(
    records: Iterator[Mapping[str, Any]], strings: Collection[str] = (), required: Sequence[str] = ()
) -> _Columns:
    columns = _Columns(required)
    while chunk := list(islice(records, CHUNK_RECORDS)):
        for name in dict.fromkeys(name for record in chunk for name in record):
            if name not in columns.by_name:
                is_json = isinstance(strings, JsonCells) and name in strings
                columns.by_name[name] = _Column(name, columns.rows, is_json=is_json)
        for name in sorted(columns.by_name, key=lambda name: name == TOOLS):
            column = columns.by_name[name]
            if name == TOOLS:
                column.shape.is_chat = any(other.shape.is_chat for other in columns.by_name.values())
            values = [record.get(name) for record in chunk]
            if name in strings:
                values = [value if value is None or isinstance(value, str) else json.dumps(value) for value in values]
            column.append(values, columns.rows)
        columns.rows += len(chunk)
    return columns


def _read_json_columns(reopen: Callable[[], Iterator[Any]], names: Sequence[str]) -> dict[str, Any]:
    if not names:
        return {}
    records = reopen()
    chunks: dict[str, list[Any]] = {name: [] for name in names}
    while chunk := list(islice(records, CHUNK_RECORDS)):
        for name in names:
            chunks[name].append(make_json_array(record.get(name) for record in chunk))
    return {name: pa.chunked_array(parts, JSON) for name, parts in chunks.items()}


def _extract_fields(name: str, column: Any, depth: int) -> list[tuple[Any, Any]]:
    """Return the common keys of a `JSON` column's objects as hidden columns, so that dotted names select them."""
    counts = Counter(key for value in _iterate_objects(column) for key in value)
    common = {key for key, count in counts.items() if count * MAX_FIELDS_PER_KEY >= len(column)}
    if not common:
        return []
    reopen = partial(_iterate_fields, name, column, common)
    return [(mark_hidden(field), values) for field, values in _read_columns(reopen()).finish(reopen, depth + 1)]


def _iterate_objects(column: Any) -> Iterator[dict[str, Any]]:
    """Yield each cell of a `JSON` column, or an empty object in place of a cell that is no object."""
    for chunk in column.chunks:
        for text in chunk.storage.to_pylist():
            yield json.loads(text) if text and text.startswith("{") else {}


def _iterate_fields(name: str, column: Any, keys: Collection[str]) -> Iterator[dict[str, Any]]:
    for value in _iterate_objects(column):
        yield {f"{name}.{key}": item for key, item in value.items() if key in keys}


def _append_chunk(chunks: list[Any], values: Sequence[Any], values_type: Any = None) -> list[Any]:
    """Append values to a column, widening its type if necessary."""
    added = pa.array(values, values_type)
    if added.type == chunks[0].type:
        return [*chunks, added]
    kind = find_common_type([chunks[0].type, added.type])
    return [chunk.cast(kind) for chunk in (*chunks, added)]


def _describe_mismatch(chunks: list[Any], values: Sequence[Any], start: int, error: Exception) -> str:
    """Name the first value that does not fit the values before it."""
    fitting, failing = 0, len(values)
    while failing - fitting > 1:
        middle = (fitting + failing) // 2
        try:
            _append_chunk(chunks, values[:middle])
            fitting = middle
        except CONVERSION_ERRORS:
            failing = middle
    problem = (
        f"record {start + failing} has {json.dumps(values[fitting])[:40]}, which does not fit the type of the "
        f"column's earlier values ({error})"
    )
    return f"{problem}. Give all values one type"


def _open_records(text: IO[str], file: Path) -> tuple[Iterator[Any], bool]:
    """Return the records, and whether the file has LEAF's layout."""
    head = list(islice((line.strip() for line in text if line.strip()), 2))
    text.seek(0)
    if len(head) == 2 and all(line.startswith("{") and line.endswith("}") for line in head):
        return (value for number, line in enumerate(text, 1) for value in _decode_values(line, file, number)), False
    values = list(_decode_values(text.read(), file, 1))
    if len(values) == 1 and isinstance(values[0], dict) and get_suffix(file) == ".json":
        leaf = is_leaf(values[0])
        return iterate_leaf_records(values[0], file) if leaf else iter(_unwrap_document(values[0])), leaf
    return iter(values[0] if len(values) == 1 and isinstance(values[0], list) else values), False


def _decode_values(text: str, file: Path, first_line: int) -> Iterator[Any]:
    """Yield the JSON values that follow each other in a text."""
    decoder, start, end = json.JSONDecoder(), re.compile(r"\S"), 0
    try:
        while found := start.search(text, end):
            value, end = decoder.raw_decode(text, found.start())
            yield value
    except json.JSONDecodeError as error:
        line = first_line + text.count("\n", 0, min(error.pos, len(text) - 1))
        excerpt = text[max(0, error.pos - 20) : error.pos + 20].strip()
        raise DataInvalid(str(file), f"line {line} is not valid JSON near {excerpt!r}: {error.msg}") from None
    except (RecursionError, ValueError) as error:  # nesting or an integer beyond Python's limits
        raise DataInvalid(
            str(file),
            f"the JSON at or after line {first_line} cannot be read ({error}); "
            "check for very deep nesting or very long integers",
        ) from None


def _unwrap_document(document: dict[str, Any]) -> Sequence[Any]:
    """Return the records of a file that consists of one object."""
    values = list(document.values())
    if document.keys() - {"index"} == {"columns", "data"} and all(isinstance(value, list) for value in values):
        names, rows = document["columns"], document["data"]
        if all(isinstance(row, list) and len(row) == len(names) for row in rows):
            return [dict(zip(map(str, names), row, strict=True)) for row in rows]
    if values and all(isinstance(value, dict) for value in values):
        if all(key.isdigit() for key in document) and not all(key.isdigit() for key in values[0]):
            return values
        if all(value.keys() == values[0].keys() for value in values):
            return [{name: column[key] for name, column in document.items()} for key in values[0]]
    lists = [value for value in values if isinstance(value, list)]
    if len(lists) == 1 and all(isinstance(item, dict) for item in lists[0]):
        return lists[0]
    if lists == values and len(set(map(len, lists))) == 1:
        return [dict(zip(document, row, strict=True)) for row in zip(*lists, strict=True)]
    return [document]

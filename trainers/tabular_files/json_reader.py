"""Reading of JSON and JSON Lines files.

pyarrow's reader is not used: it turns strings into timestamps, limits the length of a line, and fails on a column of
mixed types even if that column is not needed.
"""

from __future__ import annotations

import json
import re
from collections.abc import Collection, Iterator, Sequence
from itertools import islice
from pathlib import Path
from typing import IO, Any

import pyarrow as pa

from ripieno.trainers.errors import DataInvalid
from ripieno.trainers.tabular_files.column_types import find_common_type, mark_unreadable
from ripieno.trainers.tabular_files.leaf_layout import LEAF_COLUMNS, is_leaf, iterate_leaf_records, narrow_floats
from ripieno.trainers.tabular_files.path_resolution import get_suffix
from ripieno.trainers.tabular_files.text_decoding import open_text

CHUNK_RECORDS = 1_024  # held as Python objects at a time
CONVERSION_ERRORS = (pa.ArrowException, OverflowError, UnicodeError, RecursionError)


def read_json_records(file: Path, strings: Collection[str] = ()) -> Any:
    """Read objects, one per line or in an array, as a table. A missing key is a null.

    A .json file may also hold the array under one key, a table in a layout of pandas' `to_json`, or LEAF's users.

    Args:
        strings: Columns to read as strings. Values of other types become their JSON text.
    Raises:
        DataInvalid: The file is not JSON, or does not hold objects.
    """
    records, leaf = _open_records(open_text(file), file)
    chunks: dict[str, list[Any]] = {name: [pa.nulls(0)] for name in LEAF_COLUMNS if leaf}
    problems: dict[str, str] = {}
    count = 0
    while chunk := list(islice(records, CHUNK_RECORDS)):
        for number, record in enumerate(chunk, count + 1):
            if not isinstance(record, dict):
                problem = f'record {number} is {json.dumps(record)[:40]}, but must be an object such as {{"x": 1}}'
                raise DataInvalid(str(file), problem)
        for name in dict.fromkeys([*chunks, *(name for record in chunk for name in record)]):
            values = [record.get(name) for record in chunk]
            if name in strings:
                values = [value if value is None or isinstance(value, str) else json.dumps(value) for value in values]
            if name not in problems:
                try:
                    chunks[name] = _append_chunk(chunks.setdefault(name, [pa.nulls(count)]), values)
                except CONVERSION_ERRORS as error:
                    problems[name] = _describe_mismatch(chunks[name], values, count, error)
        count += len(chunk)
    if not count and not leaf:
        raise DataInvalid(str(file), "the file holds no records")
    columns = [pa.nulls(count) if name in problems else pa.chunked_array(parts) for name, parts in chunks.items()]
    if leaf:
        columns = [column.cast(narrow_floats(column.type)) for column in columns]
    fields = [pa.field(name, column.type) for name, column in zip(chunks, columns, strict=True)]
    fields = [mark_unreadable(field, problems[field.name]) if field.name in problems else field for field in fields]
    return pa.table(columns, schema=pa.schema(fields))


def _append_chunk(chunks: list[Any], values: Sequence[Any]) -> list[Any]:
    """Append values to a column, widening its type if necessary."""
    added = pa.array(values)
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

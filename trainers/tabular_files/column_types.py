"""Selection of columns, and their conversion to one type across files."""

from __future__ import annotations

import json
import re
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

import pyarrow as pa
import pyarrow.compute as pc

from ripieno.trainers.errors import DataInvalid, suggest_name
from ripieno.trainers.tabular_files.json_column import JSON, convert_to_json

INDEX_COLUMN = "__index_level_0__"  # pandas' name for an unnamed index
PROBLEM_KEY = b"ripieno.problem"
EXACT_KEY = b"ripieno.exact"
HIDDEN_KEY = b"ripieno.hidden"


def mark_unreadable(field: Any, problem: str) -> Any:
    """Attach a problem to a field. It is raised only if the column is selected."""
    return field.with_metadata({PROBLEM_KEY: problem.encode(errors="backslashreplace")})


def mark_exact(field: Any) -> Any:
    """Mark a field whose values must not be widened. If files differ in its type, it becomes `JSON`."""
    return field.with_metadata({EXACT_KEY: b""})


def mark_hidden(field: Any) -> Any:
    """Mark a field that is read only if it is selected by name."""
    return field.with_metadata({**(field.metadata or {}), HIDDEN_KEY: b""})


def get_problem(field: Any) -> str:
    """Return the problem from `mark_unreadable`, or ""."""
    return str((field.metadata or {}).get(PROBLEM_KEY, b""), "utf-8")


def list_data_columns(schema: Any) -> list[str]:
    """Return the names of all columns except hidden ones and those of a pandas index."""
    index = []
    with suppress(KeyError, TypeError, ValueError):
        index = json.loads(schema.metadata[b"pandas"])["index_columns"]
    names = [field.name for field in schema if HIDDEN_KEY not in (field.metadata or {})]
    return [name for name in names if name not in index and not re.fullmatch(r"__index_level_\d+__", name)]


def simplify_type(kind: Any) -> Any:
    """Map categories to their values' type, decimals to int64 or float64, and views to plain strings and bytes."""
    if pa.types.is_dictionary(kind):
        return simplify_type(kind.value_type)
    if pa.types.is_decimal(kind):
        return pa.float64() if kind.scale else pa.int64()
    return {pa.string_view().id: pa.large_string(), pa.binary_view().id: pa.large_binary()}.get(kind.id, kind)


def find_common_type(kinds: Sequence[Any]) -> Any:
    """Return a type that holds all of these, such as float64 for int64 and float64. Raises pa.ArrowException."""
    schemas = [pa.schema([("values", kind)]) for kind in kinds]
    return pa.unify_schemas(schemas, promote_options="permissive").field(0).type


def select_schema(schemas: Mapping[Path, Any], names: Sequence[str]) -> Any:
    """Return the common schema of these columns in all files. A dotted name selects a field of a struct.

    Raises:
        DataInvalid: A column is missing or unreadable, or its types in two files have no common type.
    """
    return pa.schema([pa.field(name, _select_type(schemas, name)) for name in dict.fromkeys(names)])


def _select_type(schemas: Mapping[Path, Any], name: str) -> Any:
    fields = {file: _find_field(schema, name, file) for file, schema in schemas.items()}
    kinds = [field.type for field in fields.values() if field.type != pa.null()]
    is_exact = any(field.type == JSON or EXACT_KEY in (field.metadata or {}) for field in fields.values())
    if is_exact and any(kind != kinds[0] for kind in kinds):
        return JSON
    common = pa.null()
    origin = Path()
    for file, field in fields.items():
        kind = simplify_type(field.type)
        if kind in (common, pa.null()):
            continue
        try:
            widened = kind if common == pa.null() else find_common_type([common, kind])
        except pa.ArrowException:
            problem = (
                f"column {name!r} is {kind} in this file, but {common} in {origin}. Give it the same type in all files"
            )
            raise DataInvalid(str(file), problem) from None
        if widened != common:
            common = widened
            origin = file
    return common


def get_column(batch: Any, name: str) -> Any:
    """Return a column of a record batch, or the struct field with this dotted name."""
    if batch.schema.get_all_field_indices(name):
        return batch.column(name)
    parent, _, child = name.rpartition(".")
    return pc.struct_field(get_column(batch, parent), [child])


def conform_batch(batch: Any, schema: Any, file: Path) -> Any:
    """Select the columns of `schema` and cast them to its types. Raises DataInvalid if a value would change."""
    columns = []
    for field in schema:
        column = get_column(batch, field.name)
        try:
            columns.append(_cast(column, field.type))
        except (pa.ArrowException, TypeError) as error:
            problem = f"column {field.name!r} cannot be converted from {column.type} to {field.type} ({error})"
            raise DataInvalid(str(file), problem) from error
    return pa.record_batch(columns, schema=schema)


def _cast(column: Any, kind: Any) -> Any:
    if column.type == kind:
        return column
    return convert_to_json(column) if kind == JSON else column.cast(kind)


def _find_field(schema: Any, name: str, file: Path) -> Any:
    if (count := len(schema.get_all_field_indices(name))) > 1:
        raise DataInvalid(str(file), f"has several columns named {name!r}. Give each column its own name")
    if count:
        if problem := get_problem(schema.field(name)):
            raise DataInvalid(
                str(file), f"column {name!r}: {problem}, or read the column as text with strings=[{name!r}]"
            )
        return schema.field(name)
    parent, _, child = name.rpartition(".")
    if any(name.startswith(f"{known}.") for known in schema.names):
        kind = _find_field(schema, parent, file).type
        if kind == JSON:
            problem = f"column {parent!r} holds JSON values of varying form, and few or none have the field {child!r}"
            raise DataInvalid(str(file), f"{problem}. Select {parent!r}, and take the field from each value")
        children = [field.name for field in kind] if pa.types.is_struct(kind) else []
        if child in children:
            return kind.field(child)
        raise DataInvalid(str(file), f"column {parent!r} has no field {child!r}{suggest_name(child, children)}")
    raise DataInvalid(str(file), f"has no column {name!r}{suggest_name(name, schema.names)}")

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

INDEX_COLUMN = "__index_level_0__"  # pandas' name for an unnamed index
PROBLEM_KEY = b"ripieno.problem"


def mark_unreadable(field: Any, problem: str) -> Any:
    """Attach a problem to a field. It is raised only if the column is selected."""
    return field.with_metadata({PROBLEM_KEY: problem.encode(errors="backslashreplace")})


def get_problem(field: Any) -> str:
    """Return the problem from `mark_unreadable`, or ""."""
    return str((field.metadata or {}).get(PROBLEM_KEY, b""), "utf-8")


def list_data_columns(schema: Any) -> list[str]:
    """Return the names of all columns except those of a pandas index."""
    index = []
    with suppress(KeyError, TypeError, ValueError):
        index = json.loads(schema.metadata[b"pandas"])["index_columns"]
    return [name for name in schema.names if name not in index and not re.fullmatch(r"__index_level_\d+__", name)]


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
    fields = []
    for name in dict.fromkeys(names):
        common, origin = pa.null(), Path()
        for file, schema in schemas.items():
            kind = simplify_type(_find_field(schema, name, file).type)
            try:
                widened = kind if kind == common or common == pa.null() else find_common_type([common, kind])
            except pa.ArrowException:
                problem = (
                    f"column {name!r} is {kind} in this file, but {common} in {origin}. Give it the same "
                    "type in all files"
                )
                raise DataInvalid(str(file), problem) from None
            if widened != common:
                common, origin = widened, file
        fields.append(pa.field(name, common))
    return pa.schema(fields)


def get_column(batch: Any, name: str) -> Any:
    """Return a column of a record batch, or the struct field with this dotted name."""
    if name in batch.schema.names:
        return batch.column(name)
    parent, _, child = name.rpartition(".")
    return pc.struct_field(get_column(batch, parent), [child])


def conform_batch(batch: Any, schema: Any, file: Path) -> Any:
    """Select the columns of `schema` and cast them to its types. Raises DataInvalid if a value would change."""
    columns = []
    for field in schema:
        column = get_column(batch, field.name)
        try:
            columns.append(column if column.type == field.type else column.cast(field.type))
        except pa.ArrowException as error:
            problem = f"column {field.name!r} cannot be converted from {column.type} to {field.type} ({error})"
            raise DataInvalid(str(file), problem) from error
    return pa.record_batch(columns, schema=schema)


def _find_field(schema: Any, name: str, file: Path) -> Any:
    if schema.names.count(name) > 1:
        raise DataInvalid(str(file), f"has several columns named {name!r}. Give each column its own name")
    if name in schema.names:
        if problem := get_problem(schema.field(name)):
            raise DataInvalid(
                str(file), f"column {name!r}: {problem}, or read the column as text with strings=[{name!r}]"
            )
        return schema.field(name)
    parent, _, child = name.rpartition(".")
    if any(name.startswith(f"{known}.") for known in schema.names):
        kind = _find_field(schema, parent, file).type
        children = [field.name for field in kind] if pa.types.is_struct(kind) else []
        if child in children:
            return kind.field(child)
        raise DataInvalid(str(file), f"column {parent!r} has no field {child!r}{suggest_name(child, children)}")
    raise DataInvalid(str(file), f"has no column {name!r}{suggest_name(name, schema.names)}")

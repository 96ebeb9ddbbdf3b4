"""Preparation of the selected columns of mapped files: one type across files, no nulls, and class indices."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import reduce
from pathlib import Path
from typing import Any, Literal, TypeAlias

import pyarrow as pa
import pyarrow.compute as pc

from ripieno.trainers.data.arrow.memory_mapped_file import MappedFile, map_converted
from ripieno.trainers.errors import DataInvalid, suggest_name
from ripieno.trainers.tabular_files.column_types import conform_batch, get_column, select_schema
from ripieno.trainers.tabular_files.json_column import JSON, make_json_array

Nulls: TypeAlias = Literal["error", "drop"] | Mapping[str, Any]
"""Handling of missing values: raise an error, drop their rows, or fill them with a value per column."""


@dataclass(frozen=True, slots=True)
class Selection:
    """Columns to use. `classes` lists the values of column `label`; for `nulls` see `ArrowData`."""

    names: Sequence[str]
    nulls: Nulls = "error"
    label: str = ""
    classes: Sequence[Any] = ()

    def apply(self, files: Sequence[MappedFile], cache: Path) -> list[MappedFile]:
        """Return mapped files with these columns. Only files that need a change are converted. Raises DataInvalid."""
        schema, fills = self._resolve(files, self.names)
        for file in files if self.nulls != "drop" else ():
            _require_no_nulls(file, [name for name in schema.names if name not in fills])
        prepared = [self._apply_to(file, schema, fills, cache) for file in files]
        for file in prepared:  # a null may have been among the values of a category
            _require_no_nulls(file, schema.names)
        return prepared

    def read_column(self, files: Sequence[MappedFile], name: str) -> list[Any]:
        """Return the chunks of any column of the original files, for the rows that are used."""
        schema, fills = self._resolve(files, [name, *self.names])
        schema = pa.schema([schema.field(name)])
        return [self._convert(batch, schema, fills, file.file)[name] for file in files for batch in file.batches]

    def _resolve(self, files: Sequence[MappedFile], names: Sequence[str]) -> tuple[Any, dict[str, Any]]:
        """Return the common schema of these columns, and the values that replace nulls."""
        schema = select_schema({file.file: file.schema for file in files}, names)
        fills = self._make_fill_values(schema, files[0].file)
        return pa.schema(
            [(field.name, fills[field.name].type if field.name in fills else field.type) for field in schema]
        ), fills

    def _convert(self, batch: Any, schema: Any, fills: Mapping[str, Any], file: Path) -> dict[str, Any]:
        """Return the columns of `schema` for an original record batch, with nulls dropped or filled."""
        conformed = conform_batch(batch, schema, file)
        if self.nulls == "drop":
            conformed = conformed.filter(reduce(pc.and_, (get_column(batch, name).is_valid() for name in self.names)))
        columns = zip(schema.names, conformed.columns, strict=True)
        return {name: _fill_nulls(column, fills[name]) if name in fills else column for name, column in columns}

    def _make_fill_values(self, schema: Any, file: Path) -> dict[str, Any]:
        if not isinstance(self.nulls, Mapping):
            if self.nulls not in ("error", "drop"):
                raise DataInvalid(
                    str(file), f"the argument `nulls` is {self.nulls!r}. Use 'error', 'drop' or {{column: value}}"
                )
            return {}
        fills = {}
        for name, value in self.nulls.items():
            if name not in schema.names:
                raise DataInvalid(
                    str(file),
                    f"the argument `nulls` names the column {name!r}, which is not among the columns that the dataset "
                    f"reads{suggest_name(name, schema.names)}",
                )
            kind = schema.field(name).type
            widens = pa.types.is_null(kind) or (pa.types.is_integer(kind) and isinstance(value, float))
            try:
                fills[name] = (
                    make_json_array([value])[0] if kind == JSON else pa.scalar(value, None if widens else kind)
                )
                if not fills[name].is_valid:
                    raise ValueError("it is null itself")
            except (pa.ArrowException, OverflowError, ValueError, TypeError) as error:
                raise DataInvalid(str(file), f"{value!r} cannot fill column {name!r} of {kind} ({error})") from error
        return fills

    def _apply_to(self, file: MappedFile, schema: Any, fills: Mapping[str, Any], cache: Path) -> MappedFile:
        same = all(
            field.name in file.schema.names and file.schema.field(field.name).type == field.type for field in schema
        )
        if (
            same
            and not self.classes
            and not any(field[name].null_count for field in file.batches for name in schema.names)
        ):
            return file
        target = pa.schema(
            [(field.name, pa.int64() if self.classes and field.name == self.label else field.type) for field in schema]
        )

        def convert() -> Iterator[Any]:
            for batch in file.batches:
                columns = self._convert(batch, schema, fills, file.file)
                if self.classes:
                    columns[self.label] = self._encode_classes(columns[self.label], file)
                yield pa.record_batch(list(columns.values()), schema=target)

        recipe = f"{file.recipe} {self} {[str(kind) for kind in schema.types]}"
        return map_converted(file.file, cache, recipe, lambda: (target, convert()))

    def _encode_classes(self, labels: Any, source: MappedFile) -> Any:
        file = source.file
        numbers = {value: number for number, value in enumerate(self.classes)}
        if len(numbers) < len(self.classes):
            raise DataInvalid(str(file), f"classes has duplicates: {list(self.classes)}")
        try:
            return pa.array([numbers[value] for value in labels.to_pylist()], pa.int64())
        except KeyError as error:
            written = (value for batch in source.batches for value in get_column(batch, self.label).to_pylist())
            rows = (f" in data row {row:,}" for row, value in enumerate(written, 1) if value == error.args[0])
            problem = (
                f"column {self.label!r} has the value {error}{next(rows, '')}, which is not in classes: "
                f"{list(self.classes)}. Add the value to `classes`"
            )
            raise DataInvalid(str(file), problem) from None
        except TypeError:
            raise DataInvalid(
                str(file),
                f"`classes` needs one label per row, but the label column {self.label!r} has the type {labels.type}",
            ) from None


def _fill_nulls(column: Any, value: Any) -> Any:
    if column.type == JSON:
        return pa.ExtensionArray.from_storage(JSON, column.storage.fill_null(value.value))
    return column.fill_null(value)


def _require_no_nulls(file: MappedFile, names: Sequence[str]) -> None:
    for name in names:
        chunks = [get_column(batch, name) for batch in file.batches]
        if count := sum(chunk.null_count for chunk in chunks):
            first = pc.index(pa.chunked_array([chunk.is_null() for chunk in chunks]), True).as_py() + 1
            problem = f"column {name!r} has no value in {count:,} of its rows, first in data row {first:,}"
            fix = f"Skip those rows with nulls='drop', or fill them with nulls={{{name!r}: VALUE}}"
            raise DataInvalid(str(file.file), f"{problem}. {fix}")

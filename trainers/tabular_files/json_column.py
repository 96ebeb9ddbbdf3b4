"""An Arrow column type for JSON values that no struct or list type would keep as they are written."""

from __future__ import annotations

import json
from collections.abc import Iterable
from contextlib import suppress
from importlib import import_module
from typing import Any

import numpy as np
import pyarrow as pa


class VerbatimList(list[Any]):
    """A list from a JSON file. `is_verbatim` tells the chat encoder that no table format has added nulls to it."""

    is_verbatim = True


class VerbatimDict(dict[str, Any]):
    """The same for an object."""

    is_verbatim = True


class JsonScalar(pa.ExtensionScalar):  # type: ignore[misc]
    """A cell of a `JsonType` column."""

    def as_py(self, **options: Any) -> Any:
        """Return the decoded value."""
        if self.value is None:
            return None
        value = json.loads(self.value.as_py())
        if isinstance(value, list):
            return VerbatimList(value)
        return VerbatimDict(value) if isinstance(value, dict) else value


class _PandasObjects:
    """The conversion of a `JsonType` column to a pandas column of Python objects, by pyarrow's protocol."""

    def __from_arrow__(self, column: Any) -> Any:
        return import_module("pandas").arrays.NumpyExtensionArray(np.fromiter(column.to_pylist(), object))


class JsonType(pa.ExtensionType):  # type: ignore[misc]
    """Cells that are stored as JSON text, and that `to_pylist` and `to_pandas` decode."""

    def __init__(self) -> None:
        super().__init__(pa.large_string(), "ripieno.json")

    def __arrow_ext_serialize__(self) -> bytes:
        return b""

    @classmethod
    def __arrow_ext_deserialize__(cls, storage_type: Any, serialized: bytes) -> JsonType:
        return cls()

    def __arrow_ext_scalar_class__(self) -> type[JsonScalar]:
        return JsonScalar

    def __hash__(self) -> int:
        return hash(self.extension_name)

    def to_pandas_dtype(self) -> Any:
        return _PandasObjects()


JSON = JsonType()

with suppress(pa.ArrowKeyError):  # this module is imported again
    pa.register_extension_type(JSON)


def make_json_array(values: Iterable[Any]) -> Any:
    """Return values as an array of type `JSON`. None is a null. Raises TypeError for a value that is not JSON."""
    texts = [None if value is None else json.dumps(value, separators=(",", ":")) for value in values]
    return pa.ExtensionArray.from_storage(JSON, pa.array(texts, JSON.storage_type))


def convert_to_json(column: Any) -> Any:
    """Return an array of another type as `JSON`, without its structs' null fields. Raises as `make_json_array`."""
    return make_json_array(map(_drop_null_fields, column.to_pylist()))


def _drop_null_fields(value: Any) -> Any:
    if isinstance(value, dict):
        return {key: _drop_null_fields(item) for key, item in value.items() if item is not None}
    return [*map(_drop_null_fields, value)] if isinstance(value, list) else value

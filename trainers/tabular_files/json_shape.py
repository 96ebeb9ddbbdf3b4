"""The choice between Arrow's nested types and JSON text for a column that holds objects.

A struct gives all its values the same keys, key order and types. That suits records such as {"x": 1, "y": 2.5}, whose
fields become tensors. It would change the text of a tool call, and it takes memory for every key in every row.
"""

from __future__ import annotations

from collections import defaultdict
from dataclasses import dataclass, field
from typing import Any

import pyarrow as pa

from ripieno.trainers.tabular_files.chat_recognition import TELLING_KEYS, is_chat_object

MAX_DEPTH = 32  # Arrow files allow 64 levels
FREE_FIELDS = 100_000
MAX_FIELDS_PER_KEY = 32
"""Beyond `FREE_FIELDS`, a column's structs may have this many fields for each key that the file writes."""


@dataclass(slots=True)
class _Position:
    """The values at one path of keys and lists."""

    types: set[type] = field(default_factory=set)
    objects: int = 0
    key_orders: set[tuple[str, ...]] = field(default_factory=set)
    keys: set[str] = field(default_factory=set)


class ColumnShape:
    """The structure of the values that a column has had so far.

    Attributes:
        is_chat: The column holds conversations, tool calls or tool definitions.
        has_objects: Some value is or contains an object.
    """

    def __init__(self, name: str) -> None:
        self.is_chat = name == "chat_template_kwargs"
        self.has_objects = False
        self._name = name
        self._positions = defaultdict[tuple[str | None, ...], _Position](_Position)
        self._is_uniform = True
        self._written_keys = 0

    def add(self, values: list[Any]) -> None:
        """Note more values. Cost: linear; a column of numbers, strings or lists of them is not traversed."""
        if self.is_chat or self.has_objects or any(map(_starts_with_object, values)):
            self._visit((), [value for value in values if value is not None])

    @property
    def is_exact(self) -> bool:
        """True if the column must keep its values as they are written."""
        return self.is_chat and self.has_objects

    def needs_json(self) -> bool:
        """Return whether Arrow's types would change a chat column, or take more than linear memory."""
        if self.is_exact and not self._is_uniform:
            return True
        fields = sum(position.objects * len(position.keys) for position in self._positions.values())
        return fields > FREE_FIELDS + MAX_FIELDS_PER_KEY * self._written_keys

    def order_fields(self, kind: Any, path: tuple[str | None, ...] = ()) -> Any:
        """Return a uniform column's type with its fields in the written order. Older versions of pyarrow sort them."""
        if pa.types.is_list(kind):
            return pa.list_(self.order_fields(kind.value_type, (*path, None)))
        if not pa.types.is_struct(kind):
            return kind
        (order,) = self._positions[path].key_orders
        return pa.struct([(key, self.order_fields(kind.field(key).type, (*path, key))) for key in order])

    def _visit(self, path: tuple[str | None, ...], values: list[Any]) -> None:
        """Note the values at a path, in which None stands for the items of a list."""
        position = self._positions[path]
        types = set(map(type, values))
        position.types |= types
        if len(position.types) > 1 or type(None) in types or len(path) > MAX_DEPTH:
            self._is_uniform = False
        if len(path) > MAX_DEPTH:
            return
        if list in types:
            self._visit((*path, None), [item for value in values if isinstance(value, list) for item in value])
        if dict in types:
            self._visit_objects(path, [value for value in values if isinstance(value, dict)])

    def _visit_objects(self, path: tuple[str | None, ...], objects: list[dict[str, Any]]) -> None:
        position = self._positions[path]
        self.has_objects = True
        position.objects += len(objects)
        for order in set(map(tuple, objects)) - position.key_orders:
            position.key_orders.add(order)
            position.keys.update(order)
        if not self.is_chat and not TELLING_KEYS.isdisjoint(position.keys):
            name = next((key for key in reversed(path) if key is not None), self._name)
            is_in_list = path[-1:] == (None,)
            self.is_chat = any(is_chat_object(value, name, is_in_list=is_in_list) for value in objects)
        if len(position.key_orders) > 1 or not position.keys:  # Parquet has no empty struct
            self._is_uniform = False
        fields = defaultdict[str, list[Any]](list)
        for value in objects:
            self._written_keys += len(value)
            for key, item in value.items():
                fields[key].append(item)
        for key, items in fields.items():
            self._visit((*path, key), items)


def _starts_with_object(value: Any) -> bool:
    while isinstance(value, list) and value:
        value = value[0]
    return isinstance(value, dict)

"""Labels that stand for Python objects in a stored configuration."""

from __future__ import annotations

from typing import Any

LABEL_KEY = "$object"
"""The only key of the JSON object that holds a label."""


class ObjectLabel(str):
    """The name of an object that JSON cannot hold. No model may be built from it."""

    __slots__ = ()


def decode_label(entries: dict[str, Any]) -> Any:
    """Restore a label, as the `object_hook` of `json.loads`."""
    return ObjectLabel(entries[LABEL_KEY]) if entries.keys() == {LABEL_KEY} else entries


def find_label(value: Any) -> ObjectLabel | None:
    """Return the first label in a JSON value."""
    if isinstance(value, dict):
        value = [*value.values()]
    if isinstance(value, list):
        return next(filter(None, map(find_label, value)), None)
    return value if isinstance(value, ObjectLabel) else None

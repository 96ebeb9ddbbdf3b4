"""Users' values in the records of an experiment. Only those that are not plain data are pickled, each by itself."""

from __future__ import annotations

import os
from collections.abc import Callable, Mapping
from enum import Enum
from typing import Any

import numpy as np

from ripieno.orchestrator.engine.storage.object_labels import LABEL_KEY
from ripieno.orchestrator.engine.storage.tune_records import (
    ITEMS,
    LABEL,
    NUMPY,
    PICKLE,
    TAGS,
    TUPLE,
    Encoded,
    decode_labels,
    dump_record,
    is_record,
    load_record,
)
from ripieno.orchestrator.search.trials.objective_pickling import dump_text, load_text
from ripieno.orchestrator.search.tune.param_space import LONGEST_LIST

MAX_DEPTH = 20  # a deeper value, which may contain itself, is pickled
_SCALARS = frozenset((type(None), bool, int, float, str))


class ObjectUnavailable(Exception):
    """A pickled value is not loaded, so its label takes its place."""


class ValueCodec:
    """Encodes and decodes values.

    Args:
        shared: The objects of the `ParamSpace`, of which only the keys are stored.
        load: Unpickles a text, given `shared`. It may raise ObjectUnavailable.
        is_strict: Raise the error of a value that cannot be pickled, instead of storing only its label.
    """

    def __init__(
        self, shared: Mapping[str, Any] = {}, load: Callable[[str, Any], Any] = load_text, *, is_strict: bool = True
    ) -> None:
        self._shared = shared
        self._shared_ids = {*map(id, shared.values())}
        self._load = load
        self._is_strict = is_strict

    def encode(self, value: Any, depth: int = 0) -> Encoded:
        kind = type(value)
        if kind in _SCALARS:
            return value
        if depth > MAX_DEPTH or id(value) in self._shared_ids:
            return self._pickle(value, depth)
        if kind is dict and {*map(type, value)} <= {str} and value.keys().isdisjoint(TAGS):
            return {
                key: item if type(item) in _SCALARS else self.encode(item, depth + 1) for key, item in value.items()
            }
        if kind is dict:
            pairs = [self.encode([*pair], depth) for pair in value.items()]
            return {ITEMS: pairs, LABEL: _label_objects(value, depth)}
        if kind in (list, tuple):
            items = [self.encode(item, depth + 1) for item in value]
            return items if kind is list else {TUPLE: items}
        if isinstance(value, np.generic) and value.dtype.kind in "biuf" and type(value.item()) in _SCALARS:
            return {NUMPY: value.dtype.str, LABEL: value.item()}
        return self._pickle(value, depth)

    def decode(self, value: Encoded) -> Any:
        if isinstance(value, list):
            return [*map(self.decode, value)]
        if not isinstance(value, dict):
            return value
        if value.keys().isdisjoint(TAGS):
            return {key: item if type(item) in _SCALARS else self.decode(item) for key, item in value.items()}
        if TUPLE in value:
            return tuple(self.decode(value[TUPLE]))
        if ITEMS in value:
            return dict(self.decode(value[ITEMS]))
        if NUMPY in value:
            return np.dtype(value[NUMPY]).type(value[LABEL])
        try:
            return self._load(value[PICKLE], self._shared) if value[PICKLE] else decode_labels(value)
        except ObjectUnavailable:
            return decode_labels(value)

    def dump(self, value: Any) -> str:
        """Encode a value as the line of a record."""
        return dump_record(self.encode(value))

    def load(self, text: str) -> Any:
        """Decode the result of `dump`, or the pickle that an earlier release has stored in its place."""
        return self.decode(load_record(text, object)) if is_record(text) else self._load(text, self._shared)

    def _pickle(self, value: Any, depth: int) -> Encoded:
        try:
            text = dump_text(value, self._shared)
        except Exception:  # the user's objects may raise anything
            if self._is_strict:
                raise
            text = ""
        return {PICKLE: text, LABEL: _label_objects(value, depth)}


def _label_objects(value: Any, depth: int) -> Any:
    """Convert a value to JSON. Unlike `to_json_value`, this does not read the datasets that it may hold."""
    if isinstance(value, np.generic):
        value = value.item()
    if type(value) in _SCALARS:
        return value
    if isinstance(value, os.PathLike):
        return os.fsdecode(value)
    if isinstance(value, np.ndarray) and value.size <= LONGEST_LIST:
        return _label_objects(value.tolist(), depth + 1)
    if isinstance(value, dict | list | tuple) and len(value) <= LONGEST_LIST and depth <= MAX_DEPTH:
        if not isinstance(value, dict):
            return [_label_objects(item, depth + 1) for item in value]
        if all(isinstance(key, str) and key not in TAGS for key in value):
            return {str(key): _label_objects(item, depth + 1) for key, item in value.items()}
    if isinstance(value, Enum):
        return {LABEL_KEY: f"{type(value).__name__}.{value.name}"}
    kind = type(value).__name__
    name = getattr(value, "__name__", kind) if callable(value) else kind
    return {LABEL_KEY: str(value if kind in ("dtype", "device") else name)}

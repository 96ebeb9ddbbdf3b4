"""Pickles of objectives and of the Python objects that travel with their trials."""

from __future__ import annotations

import io
import pickle
import sys
import zlib
from base64 import b64decode, b64encode
from importlib import import_module
from types import ModuleType
from typing import Any

import cloudpickle


class _Pickler(cloudpickle.Pickler):  # type: ignore[misc]
    def reducer_override(self, obj: Any) -> Any:
        """Store a lazy module, such as `optuna.integration`, by name like any other module."""
        is_lazy = issubclass(type(obj), ModuleType) and type(obj) is not ModuleType
        if is_lazy and sys.modules.get(name := obj.__name__) is obj:
            return import_module, (name,)
        return super().reducer_override(obj)


def dump_bytes(value: Any) -> bytes:
    """Pickle a value, including the functions and classes of a script or notebook."""
    file = io.BytesIO()
    _Pickler(file).dump(value)
    return file.getvalue()


def dump_text(value: Any) -> str:
    """Pickle a value as text, which a work item or a trial's record can hold."""
    return b64encode(zlib.compress(dump_bytes(value), 1)).decode()


def load_text(text: str) -> Any:
    return pickle.loads(zlib.decompress(b64decode(text)))

"""Pickles of objectives and of the Python objects that travel with their trials."""

from __future__ import annotations

import io
import re
import sys
import zlib
from _thread import allocate_lock
from base64 import b64decode, b64encode
from collections.abc import Mapping
from importlib import import_module
from types import ModuleType
from typing import IO, Any

import cloudpickle

from ripieno._shared.pickled_code import Unpickler
from ripieno.orchestrator.search.trials.ray_in_trials import list_ray_types, reduce_ray_object

CLASS_ID = re.compile("[0-9a-f]{32}")
SAMPLER_LOCK = "_thread_lock"
"""The attribute that keeps the genetic samplers of Optuna 5.1 from being pickled."""


class _NewLock:
    def __reduce__(self) -> tuple[Any, ...]:
        return allocate_lock, ()


class _Pickler(cloudpickle.Pickler):  # type: ignore[misc]
    def __init__(self, file: IO[bytes], **options: Any) -> None:
        super().__init__(file, **options)
        self._ray_types = list_ray_types()

    def reducer_override(self, obj: Any) -> Any:
        """Store Ray's objects with their cluster, and a lazy module, such as `optuna.integration`, by name."""
        if issubclass(type(obj), self._ray_types):
            return reduce_ray_object(obj)
        is_lazy = issubclass(type(obj), ModuleType) and type(obj) is not ModuleType
        if is_lazy and sys.modules.get(name := obj.__name__) is obj:
            return import_module, (name,)
        samplers = sys.modules.get("optuna.samplers")
        if issubclass(type(obj), getattr(samplers, "BaseGASampler", ())) and SAMPLER_LOCK in vars(obj):
            return object.__new__, (type(obj),), {**obj.__getstate__(), SAMPLER_LOCK: _NewLock()}
        return super().reducer_override(obj)


class _CopyingPickler(_Pickler):
    def reducer_override(self, obj: Any) -> Any:
        """Drop the random ID by which cloudpickle would find a class in this process, and overwrite its methods."""
        reduced = super().reducer_override(obj)
        if not isinstance(obj, type) or not isinstance(reduced, tuple):
            return reduced
        create, arguments, *rest = reduced
        return create, tuple(None if isinstance(a, str) and CLASS_ID.fullmatch(a) else a for a in arguments), *rest


class _SharingPickler(_Pickler):
    def __init__(self, file: IO[bytes], shared: Mapping[Any, Any]) -> None:
        super().__init__(file)
        self._keys = {id(value): key for key, value in shared.items()}

    def persistent_id(self, obj: Any) -> Any:
        return self._keys.get(id(obj))


class _SharingUnpickler(Unpickler):
    def __init__(self, file: IO[bytes], shared: Mapping[Any, Any]) -> None:
        super().__init__(file)
        self._shared = shared

    def persistent_load(self, key: Any) -> Any:
        return self._shared[key]


def dump_bytes(value: Any, shared: Mapping[Any, Any] = {}, **options: Any) -> bytes:
    """Pickle a value, including the functions and classes of a script or notebook.

    Args:
        shared: Objects that the reader has too. Only their keys are stored.
        **options: Arguments of `pickle.Pickler`.
    """
    file = io.BytesIO()
    pickler = _SharingPickler(file, shared) if shared else _Pickler(file, **options)
    pickler.dump(value)
    return file.getvalue()


def load_bytes(data: bytes, shared: Mapping[Any, Any] = {}) -> Any:
    return _SharingUnpickler(io.BytesIO(data), shared).load()


def dump_text(value: Any, shared: Mapping[Any, Any] = {}) -> str:
    """Pickle a value as one line of text, which a work item or a trial's record can hold."""
    return b64encode(zlib.compress(dump_bytes(value, shared), 1)).decode()


def dump_class(value: type) -> str:
    """Like `dump_text`, for a class that loads as an independent copy even in this process."""
    file = io.BytesIO()
    _CopyingPickler(file).dump(value)
    return b64encode(zlib.compress(file.getvalue(), 1)).decode()


def load_text(text: str, shared: Mapping[Any, Any] = {}) -> Any:
    return load_bytes(zlib.decompress(b64decode(text)), shared)

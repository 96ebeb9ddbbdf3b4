"""Function calls between processes as JSON, decoded by the function's type annotations. Nothing is pickled.

The function is module-level, and its annotations can be resolved at run time.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping, Sequence
from importlib import import_module
from pathlib import Path
from typing import Any, get_type_hints

import msgspec
from pydantic import BaseModel


def name_function(function: Callable[..., Any]) -> str:
    """Return `module:function`."""
    return f"{function.__module__}:{function.__name__}"


def import_function(name: str) -> Any:
    """Return the function that `name_function` named."""
    module, _, function = name.partition(":")
    return getattr(import_module(module), function)


def encode_value(value: object) -> str:
    """Encode arguments or a result. NaN, large integers and undecodable file names survive. Raises TypeError."""
    return json.dumps(msgspec.to_builtins(value, enc_hook=_to_builtin))


def decode_arguments(function: Callable[..., Any], text: str) -> Sequence[Any]:
    """Decode values for the function's last parameters. Raises ValueError or msgspec.ValidationError."""
    values = json.loads(text)
    types = [kind for name, kind in get_type_hints(function).items() if name != "return"]
    pairs = zip(values, types[len(types) - len(values) :], strict=True)
    return [msgspec.convert(value, kind, dec_hook=_from_builtin) for value, kind in pairs]


def decode_result[T](function: Callable[..., T], data: bytes | memoryview) -> T:
    """Decode what the function returned. Raises ValueError or msgspec.ValidationError."""
    result: T = msgspec.convert(json.loads(bytes(data)), get_type_hints(function)["return"], dec_hook=_from_builtin)
    return result


def _to_builtin(value: Any) -> Any:
    """Convert what a spec that was built in Python may contain."""
    if isinstance(value, Path):
        return str(value)
    if isinstance(value, Mapping):
        return dict(value)
    if isinstance(value, BaseModel):
        return value.model_dump(mode="json", exclude_unset=True)
    if hasattr(value, "tolist"):  # from NumPy or torch
        return value.tolist()
    raise TypeError(
        f"a value of type {type(value).__name__} cannot be sent to another process; use numbers, strings, lists and "
        "dicts"
    )


def _from_builtin(kind: type, value: Any) -> Any:
    if kind is Path:
        return Path(value)
    raise NotImplementedError(kind)

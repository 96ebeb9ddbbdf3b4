"""Observers' statistics in snapshots, so that a reader replays only the journal after the newest one.

They are a cache. If they are missing or have another format, readers replay the whole journal.
"""

from __future__ import annotations

import zlib
from base64 import b64decode, b64encode
from collections import Counter, deque
from collections.abc import Iterable, Mapping
from typing import Any, TypeVar, get_args, get_origin

import msgspec

FORMAT = 1
"""Raise it when a field changes its meaning, or a new field's default would be wrong for older statistics."""

T = TypeVar("T")


def encode_statistics(observers: Iterable[object]) -> dict[str, str]:
    """Serialize dataclasses of different types."""
    encode = msgspec.msgpack.Encoder(enc_hook=lambda items: (items.maxlen, list(items))).encode
    return {_name(type(item)): b64encode(zlib.compress(encode(item), 1)).decode() for item in observers}


def decode_statistics(stored: Mapping[str, str], kind: type[T]) -> T:
    """Return the stored object of a type. Raises KeyError if there is none that this version can read."""
    try:
        data = zlib.decompress(b64decode(stored[_name(kind)]))
        return msgspec.msgpack.decode(data, type=kind, strict=False, dec_hook=_decode_collection)
    except msgspec.DecodeError as error:
        raise KeyError(_name(kind)) from error


def _name(kind: type) -> str:
    return f"{kind.__name__}.{FORMAT}"


def _decode_collection(kind: type, data: Any) -> object:
    (element,) = get_args(kind)
    if get_origin(kind) is Counter:
        return Counter({element(key): count for key, count in data.items()})
    return deque((msgspec.convert(item, element) for item in data[1]), data[0])

"""Observers' statistics in snapshots, so that a reader replays only the journal after the newest one.

They are a cache. If they are missing or have an unknown format, readers replay the whole journal.
"""

from __future__ import annotations

import zlib
from base64 import b64decode, b64encode
from collections import Counter, deque
from collections.abc import Iterable, Mapping
from contextlib import suppress
from typing import Any, get_args, get_origin

import msgspec

FORMAT = 2
"""Raise it when a field changes its meaning, or a new field's default would be wrong for older statistics."""

READABLE_FORMATS = (FORMAT, 1)


def encode_statistics(observers: Iterable[object]) -> dict[str, str]:
    """Serialize dataclasses of different types."""
    encode = msgspec.msgpack.Encoder(enc_hook=lambda items: (items.maxlen, list(items))).encode
    return {f"{type(item).__name__}.{FORMAT}": b64encode(zlib.compress(encode(item), 1)).decode() for item in observers}


def decode_statistics[T](stored: Mapping[str, str], kind: type[T]) -> T:
    """Return the stored object of a type. Raises KeyError if there is none that this version can read."""
    for number in READABLE_FORMATS:
        with suppress(KeyError, msgspec.DecodeError):
            data = zlib.decompress(b64decode(stored[f"{kind.__name__}.{number}"]))
            return msgspec.msgpack.decode(data, type=kind, strict=False, dec_hook=_decode_collection)
    raise KeyError(kind.__name__)


def _decode_collection(kind: type, data: Any) -> object:
    (element,) = get_args(kind)
    if get_origin(kind) is Counter:
        return Counter({element(key): count for key, count in data.items()})
    return deque((msgspec.convert(item, element) for item in data[1]), data[0])

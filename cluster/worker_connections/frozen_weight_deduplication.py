"""Deduplication of frozen parameters, which recur in every version of the weights and are sent only once."""

from __future__ import annotations

import json
import struct
from hashlib import sha256
from threading import Lock
from typing import NamedTuple

import numpy

from ripieno.cluster.mmap_cache import iter_pieces

FROZEN = "frozen."
"""Prefix of the tensors that every version of a model's weights repeats."""

MIN_BYTES = 1 << 16
HEADER_BYTES = 1 << 24

MAX_SEGMENTS = 8
"""Segments that a process keeps. A model has one for each element size of its frozen parameters."""


class Segment(NamedTuple):
    """The bytes `value[offset:end]` and their SHA-256."""

    offset: int
    end: int
    digest: bytes


class Segments:
    """The segments that this process has seen in values. Thread-safe.

    Attributes:
        kept: By digest, a view into the first value that had the segment. Entries are never removed, so a peer that
            was told of one can rely on it.
    """

    def __init__(self) -> None:
        self.kept: dict[bytes, memoryview] = {}
        self._lock = Lock()

    def find(self, value: memoryview) -> list[Segment]:
        """Return a value's segments sorted by offset, and keep new ones up to the limit.

        Cost: 0.5 s per GB for a new segment, 0.1 s per GB for a known one; microseconds for a value without any.
        """
        found = []
        for offset, end in _find_frozen_ranges(value):
            view = value[offset:end]
            with self._lock:
                digest = next((digest for digest, kept in self.kept.items() if _equal(view, kept)), None)
                if digest is None and len(self.kept) < MAX_SEGMENTS:
                    digest = _hash(view)
                    self.kept[digest] = view
            if digest is not None:
                found.append(Segment(offset, end, digest))
        return found


def has_segments(value: memoryview) -> bool:
    """Return whether a value contains frozen tensors. Reads only the header."""
    return bool(_find_frozen_ranges(value))


def _find_frozen_ranges(value: memoryview) -> list[tuple[int, int]]:
    """Return the runs of adjacent frozen tensors in a safetensors file; none if the value is anything else."""
    if len(value) < MIN_BYTES:
        return []
    start = 8 + struct.unpack_from("<Q", value)[0]
    header = bytes(value[8:start]) if start <= HEADER_BYTES else b""
    if f'"{FROZEN}'.encode() not in header:
        return []
    runs: list[tuple[int, int]] = []
    try:
        frozen = (entry for name, entry in json.loads(header).items() if name.startswith(FROZEN))
        for first, last in sorted(tuple(start + int(offset) for offset in entry["data_offsets"]) for entry in frozen):
            runs.append((runs.pop()[0] if runs and runs[-1][1] == first else first, last))
    except ValueError, TypeError, KeyError, AttributeError:
        return []
    return [(first, last) for first, last in runs if start <= first <= last - MIN_BYTES and last <= len(value)]


def _equal(first: memoryview, other: memoryview) -> bool:
    if len(first) != len(other):
        return False
    pieces = zip(iter_pieces(first), iter_pieces(other), strict=True)
    return all(numpy.array_equal(left, right) for left, right in pieces)


def _hash(view: memoryview) -> bytes:
    digest = sha256()
    for piece in iter_pieces(view):
        digest.update(piece)
    return digest.digest()

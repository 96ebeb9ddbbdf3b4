"""The file in which an engine publishes a search's trials, so that a reader needs no replay.

It is a sequence of checksummed `TrialUpdate` records. Each engine rebuilds the file from the journal.
"""

from __future__ import annotations

import struct
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from zlib import crc32

import msgspec

from ripieno.orchestrator.engine.storage.safe_file_writes import read_file, write_durably

MAGIC = b"ripieno trials 1\n"
"""The start of the file. Raise its number when a field changes its meaning."""

SLACK_BYTES = 4 << 20
MAX_GROWTH = 1.5
_HEADER = struct.Struct("<QI")  # a record's size and checksum


class TrialUpdate(msgspec.Struct, omit_defaults=True):
    """The trials that have changed, and the present standings.

    Attributes:
        rows, points: By trial, its encoded `TrialRow` without the learning curve, and that curve.
        tune: The result of `pack_trial`, by Tune's trial ID.
        ranking: The kept trials, best first.
        front: The Pareto-optimal trials.
        saved: By kept trial, its checkpoint's reference; for a Task, that of its weights and the model's arguments.
        metadata: The table's metric, mode and unit. Only the first update has them.
        experiment: The JSON of the `TuneExperimentRecord`, likewise.
    """

    rows: dict[int, msgspec.Raw] = {}
    points: dict[int, msgspec.Raw] = {}
    tune: dict[str, bytes] = {}
    ranking: list[int] = []
    front: list[int] = []
    saved: dict[int, Any] = {}
    metadata: dict[str, str] = {}
    experiment: bytes = b""


class TrialLogWriter:
    """The only writer of a file. Its methods raise OSError, after which `replace` must come next."""

    def __init__(self, file: Path) -> None:
        self._file = file
        self._limit_bytes = 0.0

    def replace(self, whole: TrialUpdate) -> None:
        """Atomically replace the file by one update with all trials."""
        record = _encode(whole)
        write_durably(self._file, [MAGIC, record])
        self._limit_bytes = MAX_GROWTH * len(record) + SLACK_BYTES

    def append(self, update: TrialUpdate) -> None:
        """Add an update without a sync, and drop outdated rows at times. Cost: amortized O(size of the update)."""
        with self._file.open("r+b") as file:
            size_bytes = file.seek(0, 2) + file.write(_encode(update))
        if size_bytes > self._limit_bytes:
            if (whole := read_trial_log(self._file)) is None:
                raise OSError(f"{self._file} is damaged")
            self.replace(whole)


def read_trial_log(file: Path) -> TrialUpdate | None:
    """Return the sum of all complete updates; None if the file is missing, damaged or of another format."""
    decode = msgspec.msgpack.Decoder(TrialUpdate).decode
    try:
        whole, *later = map(decode, _split_records(read_file(file)))
    except FileNotFoundError, ValueError, msgspec.DecodeError:
        return None
    for update in later:
        whole.rows |= update.rows
        whole.points |= update.points
        whole.tune |= update.tune
        whole.ranking = update.ranking
        whole.front = update.front
        whole.saved = update.saved
    return whole


def _encode(update: TrialUpdate) -> bytes:
    data = msgspec.msgpack.encode(update)
    return _HEADER.pack(len(data), crc32(data)) + data


def _split_records(data: bytes) -> Iterator[memoryview]:
    """Yield the records, except a last one that is still being written. Raises ValueError."""
    if not data.startswith(MAGIC):
        raise ValueError("the file has another format")
    rest = memoryview(data)[len(MAGIC) :]
    while len(rest) >= _HEADER.size:
        size_bytes, checksum = _HEADER.unpack_from(rest)
        record = rest[_HEADER.size : _HEADER.size + size_bytes]
        if len(record) < size_bytes:
            return
        if crc32(record) != checksum:
            raise ValueError("a record fails its checksum")
        yield record
        rest = rest[_HEADER.size + size_bytes :]

"""The record of a run's data: a line for each version of a data file, and for each split's fingerprint."""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import TypeAlias

import msgspec

DATA_RECORD = "data-digests.jsonl"
MAX_FILES = 5000

COMPARE_DATA = "compare_data"
"""The operation that compares a worker's data with the record. Parameters: `files`, and the names of `splits`.

Metrics: the splits' fingerprints, and one of the prefixes below followed by a file's position in `files`.
"""

CHANGED_FILE, MISSING_FILE, REPLACED_FILE = "changed.", "missing.", "replaced."


class FileVersion(msgspec.Struct, frozen=True, tag="file"):
    """A data file as a worker has read it. A large one may have only the digest of some blocks."""

    name: str
    size_bytes: int
    modified_ns: int
    sha256: str
    sampled_sha256: str

    def differs_from(self, other: FileVersion) -> bool:
        """Return True if the contents are known to differ."""
        digests = (self.sha256, other.sha256), (self.sampled_sha256, other.sampled_sha256)
        return self.size_bytes != other.size_bytes or any(own and its and own != its for own, its in digests)


class SplitFingerprint(msgspec.Struct, frozen=True, tag="split"):
    name: str
    value: float


class Refusal(msgspec.Struct, frozen=True, tag="refusal"):
    """A resume was refused. Only the first `kept` entries count; its workers have added the others."""

    kept: int


Entry: TypeAlias = FileVersion | SplitFingerprint | Refusal


def encode_entries(entries: Iterable[Entry]) -> bytes:
    """Encode entries for the record. Each starts its line, because a kill may have cut the one before."""
    return b"".join(b"\n" + msgspec.json.encode(entry) for entry in entries)


def read_entries(folder: Path, offset: int = 0) -> tuple[list[FileVersion | SplitFingerprint], int]:
    """Return the entries that count from a byte offset, and the offset after the last whole one."""
    entries, decoder, end = [], msgspec.json.Decoder(Entry), offset
    with suppress(FileNotFoundError), (folder / DATA_RECORD).open("rb") as file:
        file.seek(offset)
        for line in file:
            offset += len(line)
            with suppress(msgspec.DecodeError):
                entries.append(decoder.decode(line))
                end = offset
    kept = next((entry.kept for entry in entries if isinstance(entry, Refusal)), None)
    return [entry for entry in entries[:kept] if not isinstance(entry, Refusal)], end

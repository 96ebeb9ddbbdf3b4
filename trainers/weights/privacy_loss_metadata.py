"""The privacy loss that went into a model, stored in the metadata of its safetensors files."""

from __future__ import annotations

import json
import shutil
from collections.abc import Iterable
from pathlib import Path
from typing import NamedTuple, TypeAlias

import msgspec
from safetensors import SafetensorError, safe_open

PRIVACY_KEY = "ripieno.privacy"


class PrivacyEvent(NamedTuple):
    """`times` applications of the Gaussian mechanism with Poisson sampling probability `part`."""

    part: float
    times: int
    noise_multiplier: float


Ledger: TypeAlias = dict[str, PrivacyEvent | None]
"""Events by their origin, so that a shared ancestor counts once. None marks training with an unknown or no guarantee.

A key is a label for messages, optionally followed by # and a unique suffix.
"""


class PrivacyRecord(msgspec.Struct, frozen=True):
    """Client-level and sample-level events of a model and all its ancestors."""

    clients: Ledger = {}
    samples: Ledger = {}

    @classmethod
    def unknown(cls, label: str) -> PrivacyRecord:
        return cls({label: None}, {label: None})

    @classmethod
    def combine(cls, records: Iterable[PrivacyRecord]) -> PrivacyRecord:
        combined = cls()
        for record in records:
            combined.clients.update(record.clients)
            combined.samples.update(record.samples)
        return combined

    def to_metadata(self) -> dict[str, str]:
        """Return safetensors metadata, which is empty if no ancestor was trained privately."""
        is_private = any([*self.clients.values(), *self.samples.values()])
        return {PRIVACY_KEY: msgspec.json.encode(self).decode()} if is_private else {}


def read_privacy_record(files: Iterable[Path]) -> PrivacyRecord | None:
    """Return the combined record of these files, or None if none has one. Files without one are listed as unknown."""
    records = {file: _read_file(file) for file in files}
    if not any(records.values()):
        return None
    return PrivacyRecord.combine(record or PrivacyRecord.unknown(str(file)) for file, record in records.items())


def _read_file(file: Path) -> PrivacyRecord | None:
    try:
        with safe_open(file, "np") as opened:
            record = msgspec.json.decode((opened.metadata() or {})[PRIVACY_KEY], type=PrivacyRecord)
    except (OSError, KeyError, SafetensorError, msgspec.MsgspecError):
        return None
    events = filter(None, (*record.clients.values(), *record.samples.values()))
    return record if all(0 < e.part <= 1 and e.times >= 1 and e.noise_multiplier >= 0 for e in events) else None


def write_privacy_record(record: PrivacyRecord, file: Path) -> None:
    """Add a record to a safetensors file. Cost: copies the file, unless no ancestor was trained privately."""
    if not (metadata := record.to_metadata()):
        return
    copy = file.with_name(f".{file.name}.partial")
    with file.open("rb") as source, copy.open("wb") as target:
        header = json.loads(source.read(int.from_bytes(source.read(8), "little")))
        header["__metadata__"] = header.get("__metadata__", {}) | metadata
        encoded = json.dumps(header).encode()
        encoded += b" " * (-len(encoded) % 8)
        target.write(len(encoded).to_bytes(8, "little") + encoded)
        shutil.copyfileobj(source, target)
    copy.replace(file)

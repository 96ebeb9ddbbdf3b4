"""The privacy loss that went into a model, stored in the metadata of its safetensors files."""

from __future__ import annotations

from collections.abc import Iterable
from typing import NamedTuple, TypeAlias

import msgspec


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

    @property
    def is_private(self) -> bool:
        """True if any ancestor was trained privately."""
        return any([*self.clients.values(), *self.samples.values()])

    @classmethod
    def from_json(cls, text: str) -> PrivacyRecord | None:
        """Parse a record. An invalid one gives None, which claims no guarantee."""
        try:
            record = msgspec.json.decode(text, type=cls)
        except msgspec.MsgspecError:
            return None
        events = filter(None, (*record.clients.values(), *record.samples.values()))
        return record if all(0 < e.part <= 1 and e.times >= 1 and e.noise_multiplier >= 0 for e in events) else None

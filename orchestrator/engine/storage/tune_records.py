"""The stored records of a Tune experiment. They are JSON, which a merge reads without Ray and without unpickling.

A field of type `Encoded` holds users' values. Those that JSON lacks are objects with one of the keys in `TAGS`.
"""

from __future__ import annotations

import json
import zlib
from typing import Any, TypeAlias

import msgspec

from ripieno.orchestrator.engine.storage.object_labels import decode_label
from ripieno.orchestrator.errors import BadInput

FORMAT = 1
"""Raise it when a field changes its meaning. A new field with a default needs no new format."""

TUPLE, ITEMS, NUMPY, PICKLE = TAGS = ("$tuple", "$items", "$numpy", "$pickle")
LABEL = "label"
"""Beside the last three tags, the key of the value's nearest JSON."""

Encoded: TypeAlias = Any


class CheckpointRecord(msgspec.Struct, omit_defaults=True):
    """A checkpoint's `path` relative to the experiment's folder, with its result; see `StoredCheckpoint`."""

    path: str
    metrics: Encoded = None
    run: str = ""
    ref: str = ""


class TuneTrialRecord(msgspec.Struct, omit_defaults=True):
    """A `TuneTrial`.

    Attributes:
        number: Its number in the run; None before its start, or if an earlier run of the experiment finished it.
        folder: Its folder, relative to the experiment's; None before its start.
        value: Its last value of the search's metric, or None if that is missing or not finite.
        recent: The last values of each metric, by the length of their window.
        kept: The checkpoints that Tune keeps, worst first.
        raised: Its pickled exception, and the traceback.
        attributes, progress: Other attributes of the trial and of its `run_metadata`.
    """

    trial_id: str
    status: str
    number: int | None
    folder: str | None
    config: Encoded
    value: float | None
    last_result: Encoded = {}
    recent: Encoded = {}
    kept: list[CheckpointRecord] = []
    latest: CheckpointRecord | None = None
    lent: CheckpointRecord | None = None
    raised: tuple[bytes, str] | None = None
    attributes: Encoded = {}
    progress: Encoded = {}


class TuneExperimentRecord(msgspec.Struct):
    """The settings that results depend on: the optimized `metrics`, and the defaults of `get_best_result`."""

    metrics: list[str]
    default_metric: str | None
    default_mode: str | None
    resources: dict[str, float]


def dump_record(record: object) -> str:
    """Encode a record with its format as one line. NaN and infinities are written as Python's json writes them."""
    return json.dumps([FORMAT, msgspec.to_builtins(record)], separators=(",", ":"))


def is_record(text: str) -> bool:
    """Return False for the text of a pickle, which releases up to commit 690679b0 stored instead."""
    return text.startswith("[")


def load_record[T](text: str | bytes, kind: type[T]) -> T:
    """Decode the result of `dump_record`. Raises BadInput if a newer release wrote it."""
    version, content = json.loads(text)
    require_format(version)
    return msgspec.convert(content, kind)


def pack_trial(record: TuneTrialRecord) -> bytes:
    """Encode and compress a trial's record, as snapshots and the outcome log hold it."""
    return zlib.compress(dump_record(record).encode(), 1)


def unpack_trial(packed: bytes) -> TuneTrialRecord:
    return load_record(zlib.decompress(packed), TuneTrialRecord)


def require_format(version: int) -> None:
    if version > FORMAT:
        raise BadInput(f"the Tune experiment has format {version}, but this release reads {FORMAT}. Upgrade Ripieno.")


def decode_config(config: Encoded) -> dict[str, Any]:
    """Return a configuration as `decode_labels` does. Its own keys need not be strings."""
    if ITEMS in config:
        return {str(decode_labels(key)): decode_labels(item) for key, item in config[ITEMS]}
    return dict(decode_labels(config))


def decode_labels(value: Encoded) -> Any:
    """Return a value as JSON, with an `ObjectLabel` for each Python object."""
    if isinstance(value, list):
        return [*map(decode_labels, value)]
    if not isinstance(value, dict):
        return value
    if not value.keys().isdisjoint(TAGS):
        return decode_labels(value[TUPLE if TUPLE in value else LABEL])
    return decode_label({key: decode_labels(item) for key, item in value.items()})


def format_trial_id(number: int) -> str:
    return f"{number:05d}"

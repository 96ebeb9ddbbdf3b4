"""Differences between two runs in spec, code, machine and results."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from ripieno.orchestrator.engine.core.messages import Json
from ripieno.orchestrator.engine.journal.records import Started
from ripieno.orchestrator.records.run_status import read_status
from ripieno.orchestrator.records.stored_run_reader import read_run


class Difference(NamedTuple):
    """A dotted key and its two values. A missing value is None."""

    name: str
    one: Json
    other: Json


def diff_json(first: Json, other: Json, key: str = "") -> Iterator[Difference]:
    """Yield the differences between two JSON values, recursing into mappings."""
    if isinstance(first, dict) and isinstance(other, dict):
        for name in sorted(first.keys() | other.keys()):
            yield from diff_json(first.get(name), other.get(name), f"{key}.{name}" if key else name)
    elif first != other:
        yield Difference(key, first, other)


def diff_runs(left: Path, right: Path) -> Iterator[Difference]:
    """Yield the differences between the runs in two folders. Raises JournalDamaged."""
    first, second = (read_status(folder, verify_models=False) for folder in (left, right))
    yield from diff_json(dict(first.spec), dict(second.spec))
    yield from diff_json(_describe_environment(read_run(left).started), _describe_environment(read_run(right).started))
    yield from diff_json({"status": first.status, **first.metrics}, {"status": second.status, **second.metrics})


def _describe_environment(started: Started) -> dict[str, Json]:
    files = {f"file {Path(path).name}": digest[:12] for path, digest in started.sources}
    return {"machine": started.fingerprint, "code": str(started.code), "commit": started.commit[:12], **files}

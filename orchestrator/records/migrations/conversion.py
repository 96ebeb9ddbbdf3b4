"""The conversion of an earlier release's run to today's outcome log. It adds files, and changes none.

The log is written first, and `format.json` last. A converter that is killed leaves no `format.json`, or an outdated
one, and the next writes a part that supersedes all others.
"""

from __future__ import annotations

import fcntl
import os
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from pathlib import Path

import msgspec

from ripieno._shared.run_format import FORMAT
from ripieno.orchestrator.engine.journal.reader import JournalReader
from ripieno.orchestrator.engine.journal.records import Ended, Resumed, Snapshot, Started
from ripieno.orchestrator.engine.outcomes.outcome_log import OutcomeLogWriter, is_from_engine, list_parts
from ripieno.orchestrator.engine.outcomes.outcome_records import EngineStart, HandledBatch
from ripieno.orchestrator.engine.storage.cache_folder import hash_values, open_cache
from ripieno.orchestrator.engine.storage.run_folder import RunFolder
from ripieno.orchestrator.engine.storage.safe_file_writes import private_files, read_file, write_durably
from ripieno.orchestrator.records.migrations.first_release import is_first_release
from ripieno.orchestrator.spec import Spec

FILE = "format.json"
MAX_TIME_FRACTION = 0.1
"""The journal of a live engine keeps growing. Converting it again takes at most this fraction of the time."""

_due_s: dict[Path, float] = {}


class Conversion(msgspec.Struct, frozen=True):
    """The record of a finished conversion.

    Attributes:
        format: The format that the log has.
        sources: A hash of the sizes and times that the journal's and snapshots' files had.
        last_part: The index of the last part that the converter wrote.
        tags: The tags that the run's outcome.json lacks.
        missing: A sentence for each part of the run that could not be read.
    """

    format: int = FORMAT
    sources: str = ""
    last_part: int = 0
    tags: dict[str, str] = {}
    missing: list[str] = []


def convert_in_place(files: RunFolder, started: Started, spec: Spec, stored_format: int) -> Conversion:
    """Convert a run that no earlier release's engine is running, unless that has been done. Raises OSError."""
    return _convert(files, started, spec, stored_format, files.outcomes)


def convert_for_reading(
    files: RunFolder, started: Started, spec: Spec, stored_format: int, *, has_engine: bool
) -> tuple[Path, Conversion]:
    """Return the folder with a run's converted log. It is in the cache unless the run is idle and this user's own."""
    if done := _read_current(files, files.outcomes):
        return files.outcomes, done
    if not has_engine and files.path.stat().st_uid == os.geteuid():
        with suppress(OSError):
            return files.outcomes, convert_in_place(files, started, spec, stored_format)
    journal_id = JournalReader(files.journal, files.run).read_journal_id()
    cached = open_cache() / hash_values(["outcomes", FORMAT, files.path, journal_id, started.started_at])
    began_s = time.monotonic()
    if has_engine and began_s < _due_s.get(cached, 0.0) and (done := read_conversion(cached)):
        return cached, done
    done = _convert(files, started, spec, stored_format, cached)
    _due_s[cached] = began_s + (time.monotonic() - began_s) / MAX_TIME_FRACTION
    return cached, done


@private_files()
def _convert(files: RunFolder, started: Started, spec: Spec, stored_format: int, folder: Path) -> Conversion:
    from ripieno.orchestrator.records.migrations.outcomes import recover_outcomes

    with _lock_folder(folder):
        if done := _read_current(files, folder):
            return done
        sources, outdated = _hash_sources(files), list_parts(folder)
        recovered = recover_outcomes(files, spec, 0 if is_first_release(files) else stored_format)
        with closing(OutcomeLogWriter(folder, 0)) as log:
            log.append(EngineStart(0, started.started_at))
            number, has_stopped = 0, True
            for record in recovered.batches:
                if isinstance(record, Resumed):
                    log.append(EngineStart(number, record.resumed_at, follows_kill=not has_stopped))
                elif isinstance(record, Snapshot | Ended):
                    has_stopped = isinstance(record, Ended) or record.batches == number
                else:
                    number, has_stopped = record[0], False
                    log.append(HandledBatch(*record))
            if recovered.trials is not None:
                log.append_trials(recovered.trials)
        last_part = list_parts(folder)[-1].serial
        done = Conversion(FORMAT, sources, last_part, dict(recovered.tags), list(recovered.missing))
        for part in outdated:
            part.path.unlink()
        save_conversion(folder, done)
        return done


def save_conversion(folder: Path, conversion: Conversion) -> None:
    write_durably(folder / FILE, [msgspec.json.encode(conversion)])


@contextmanager
def _lock_folder(folder: Path) -> Iterator[None]:
    """Wait for other converters. The journal's lock would instead make an engine that starts now fail."""
    folder.mkdir(exist_ok=True)
    descriptor = os.open(folder, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW)
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX)
        yield
    finally:
        os.close(descriptor)


def _read_current(files: RunFolder, folder: Path) -> Conversion | None:
    """Return the record of a conversion, unless its sources have changed and no engine has continued the log."""
    done, parts = read_conversion(folder), list_parts(folder)
    if any(map(is_from_engine, reversed(parts))):
        return done or Conversion()
    is_same = done and parts and (done.last_part, done.sources) == (parts[-1].serial, _hash_sources(files))
    return done if is_same else None


def read_conversion(folder: Path) -> Conversion | None:
    """Return the record in a log's folder, if it has one that can be read."""
    try:
        return msgspec.json.decode(read_file(folder / FILE), type=Conversion)
    except OSError, msgspec.DecodeError:
        return None


def _hash_sources(files: RunFolder) -> str:
    """Return a hash that changes when an engine continues the run, or a damaged file is replaced."""
    stamps = []
    for file in sorted([*files.journal.glob("segment-*"), *files.snapshots.glob("*.json")]):
        with suppress(FileNotFoundError):
            stamps.append((file.name, file.stat().st_size, file.stat().st_mtime_ns))
    return hash_values(stamps)

"""Snapshots of the core's state, which let a resume skip the earlier part of the journal."""

import json
import re
from array import array
from base64 import b64decode, b64encode
from collections import deque
from collections.abc import Iterator, Mapping
from contextlib import suppress
from hashlib import sha256
from itertools import chain
from pathlib import Path
from typing import Any, NamedTuple

import msgspec

from ripieno._shared.run_format import FORMAT
from ripieno._shared.warning_kinds import Warn
from ripieno.orchestrator.engine.core.engine_interfaces import Journal
from ripieno.orchestrator.engine.core.messages import NONE, Json, Ref, RoundTrip
from ripieno.orchestrator.engine.core.state_machine_state import ROUND_TRIPS
from ripieno.orchestrator.engine.journal.code_version import CodeVersion, get_code_version
from ripieno.orchestrator.engine.journal.reader import JournalReader
from ripieno.orchestrator.engine.journal.records import Snapshot
from ripieno.orchestrator.engine.storage.safe_file_writes import read_file, write_durably

_SNAPSHOT = re.compile(r"snapshot-(\d{9,})\.json")
_FILES_KEPT = 3  # the newest may not be journaled yet, which leaves two that are


def to_json(state: object) -> Json:
    """Serialize a state: a struct or a nested tuple of structs."""
    saved: Json = msgspec.to_builtins(state, str_keys=True, enc_hook=_pack_round_trips)
    return saved


def from_json[State](saved: Any, template: State) -> State:
    """Deserialize a state. `template` is any state of the same types, such as that of a new strategy."""
    if isinstance(template, tuple):
        parts: Any = tuple(from_json(part, part_template) for part, part_template in zip(saved, template, strict=True))
        return parts  # type: ignore[no-any-return]
    return msgspec.convert(saved, type(template), strict=False, dec_hook=_unpack_round_trips)


def _pack_round_trips(trips: Any) -> str:
    """Pack round-trip times as base64. With many workers they dominate a snapshot, and JSON numbers are slow."""
    return b64encode(array("d", chain.from_iterable(trips)).tobytes()).decode()


def _unpack_round_trips(_: type, packed: str) -> deque[RoundTrip]:
    flat = iter(array("d", b64decode(packed)))
    round_trips = zip(flat, flat, flat, strict=True)
    return deque(
        (RoundTrip(ended_s, duration_s, bool(finished)) for ended_s, duration_s, finished in round_trips), ROUND_TRIPS
    )


class SnapshotWeights(msgspec.Struct, frozen=True):
    """A model in a snapshot, named so that a reader needs no strategy.

    Attributes:
        step: Its steps or rounds; for other models, the snapshot's event batches.
        description: Which model it is, for messages.
        arguments: Those of `Task.model`.
        ref: Its weights, unless they are part of a `replica`.
        replica: The values of an all-reduce's stored replica, by name.
    """

    step: int
    description: str
    arguments: Mapping[str, Any]
    ref: Ref = NONE
    replica: Mapping[str, Ref] = {}


class RestorePoint(NamedTuple):
    """A point from which a run can be resumed.

    Attributes:
        since: Journal position from which to replay.
        batches: Number of event batches that the state includes.
        state: State of the core and its strategy; None at the start of the run.
        code: The code version that produced the state; None at the start.
        checksums: Checksums of the values persisted with the state.
        weights: The newest trained weights among those values, if there are any.
        format: The format of the code that produced the state.
    """

    since: int
    batches: int
    state: Any
    code: CodeVersion | None = None
    checksums: Mapping[Ref, str] = {}
    weights: SnapshotWeights | None = None
    format: int = FORMAT

    @property
    def now_s(self) -> float:
        """The run clock at this point."""
        return 0.0 if self.state is None else float(self.state[0]["now_s"])


RUN_START = RestorePoint(0, 0, None)


class Snapshots:
    """The snapshots of one run, as JSON files in an existing folder.

    A file is valid only once the journal has a Snapshot record with its name and checksum. NaN and infinities are
    written as Python's json module writes them.
    """

    def __init__(self, folder: Path) -> None:
        self._folder = folder

    def save(
        self,
        batches: int,
        state: Json,
        checksums: Mapping[Ref, str] = {},
        weights: SnapshotWeights | None = None,
        position: int = 0,
    ) -> Snapshot:
        """Write a state durably and return the record that the caller must append to the journal.

        `position` is the journal's when the state was copied; a reader looks for the record from there on.
        Keeps the two previous snapshots, and deletes older ones and any that are ahead of this one. Raises OSError.
        Cost: 20 ms per MB of JSON, plus two syncs.
        """
        file = self._folder / f"snapshot-{batches:09d}.json"
        content = {"position": position, "format": FORMAT, "wakes": batches, "state": state, "checksums": checksums}
        content |= {"weights": msgspec.to_builtins(weights, enc_hook=dict)} if weights else {}
        data = json.dumps(content, separators=(",", ":")).encode()
        write_durably(file, [data])
        for number, later in self._list_files():
            if number > batches:  # the journal has since lost its end
                later.unlink()
        for _, old in self._list_files()[:-_FILES_KEPT]:
            old.unlink()
        return Snapshot(batches, file.name, sha256(data).hexdigest(), get_code_version())

    def points(self, journal: Journal | JournalReader) -> Iterator[RestorePoint]:
        """Yield restore points: the valid snapshots, newest first, then the start of the run.

        A corrupt snapshot is logged and skipped. The start is always yielded; if the journal no longer reaches it,
        reading from there raises JournalDamaged.
        """
        for since, record, content in self.read(journal):
            weights = msgspec.convert(content.get("weights"), SnapshotWeights | None)
            stored = content.get("checksums", {}), weights, content["format"]
            yield RestorePoint(since, record.batches, content["state"], record.code, *stored)
        yield RUN_START

    def read(self, journal: Journal | JournalReader) -> Iterator[tuple[int, Snapshot, Any]]:
        """Yield (replay position, record, JSON) for each intact snapshot of any format, newest first."""
        for batches, file in reversed(self._list_files()):
            since = max(batches, _read_position(file))
            recorded = _find_records(journal, since, file.name) or _find_records(journal, batches, file.name)
            if not recorded:
                continue
            try:
                data = read_file(file)
            except OSError as error:
                Warn.RECOVERED.emit(
                    "snapshot_passed_over", file=str(file), reason=f"it cannot be read: {error.strerror}"
                )
                continue
            found = recorded.get(sha256(data).hexdigest())
            if found is None:
                Warn.RECOVERED.emit("snapshot_passed_over", file=str(file), reason="it fails its checksum")
                continue
            yield *found, json.loads(data)

    def find_newest_number(self) -> int:
        """Return the event batches in the newest snapshot, unverified; 0 if there is none."""
        return max((batches for batches, _ in self._list_files()), default=0) if self._folder.is_dir() else 0

    def find_oldest_needed(self) -> int:
        """Return the journal position before which no retained snapshot needs any record."""
        return self.find_oldest_position() if len(self._list_files()) == _FILES_KEPT else 0

    def find_oldest_position(self) -> int:
        """Return the journal position from which `read` looks for the oldest snapshot's record; 0 if there is none."""
        return next((batches for batches, _ in self._list_files()), 0)

    def find_oldest_replayed(self) -> int:
        """Return a journal position from which the oldest snapshot can be replayed; 0 if there is none."""
        return min((max(batches, _read_position(file)) for batches, file in self._list_files()), default=0)

    def _list_files(self) -> list[tuple[int, Path]]:
        """Return the event batch count and path of each file, oldest first."""
        return sorted(
            (int(match[1]), path) for path in self._folder.iterdir() if (match := _SNAPSHOT.fullmatch(path.name))
        )


def _read_position(file: Path) -> int:
    """Return the `position` at the start of a snapshot file, unverified; 0 if it has none."""
    with suppress(OSError):
        if match := re.match(rb'\{"position":(\d+),', read_file(file, 40)):
            return int(match[1])
    return 0


def _find_records(journal: Journal | JournalReader, batches: int, file: str) -> dict[str, tuple[int, Snapshot]]:
    """Map each checksum journaled for this file to its replay position and record.

    A record that follows n event batches has a position of at least n, so earlier records are not read.
    """
    return {
        record.sha256: (position - record.lag if record.lag else position + 1, record)
        for position, record in enumerate(journal.records(since=batches), start=batches)
        if isinstance(record, Snapshot) and record.file == file
    }

"""Snapshots of the core's state, so that a resume need not read the journal from its beginning."""

import json
import re
from array import array
from base64 import b64decode, b64encode
from collections import deque
from collections.abc import Iterator, Mapping
from hashlib import sha256
from itertools import chain
from pathlib import Path
from typing import Any, NamedTuple, TypeVar

import msgspec
import structlog

from orchestrator.core.protocols import Journal
from orchestrator.core.records import Json, Ref, RoundTrip
from orchestrator.core.state import ROUND_TRIPS
from orchestrator.journal.code import Code, this_code
from orchestrator.journal.reader import JournalReader
from orchestrator.journal.records import Snapshot
from orchestrator.storage.durable import read_file, write_durably

_FORMAT = 3
_SNAPSHOT = re.compile(r"snapshot-(\d{9,})\.json")
_KEPT = 3  # the newest is in the journal only after its `save`, so two that are
_log = structlog.get_logger()

State = TypeVar("State")


def to_json(state: object) -> Json:
    """state: a struct, or a tuple of states, as whoever has parts with a state of their own gives."""
    saved: Json = msgspec.to_builtins(state, str_keys=True, enc_hook=_packed)
    return saved


def from_json(saved: Any, like: State) -> State:
    """The state that `saved` was made of. like: any of the same types, for instance that of a new strategy."""
    if isinstance(like, tuple):
        parts: Any = tuple(from_json(part, of) for part, of in zip(saved, like, strict=True))
        return parts  # type: ignore[no-any-return]
    return msgspec.convert(saved, type(like), strict=False, dec_hook=_unpacked)


def _packed(trips: Any) -> str:
    """A window of round trips: with many workers they are most of a snapshot, and numbers in JSON are slow."""
    return b64encode(array("d", chain.from_iterable(trips)).tobytes()).decode()


def _unpacked(_: type, packed: str) -> deque[RoundTrip]:
    flat = iter(array("d", b64decode(packed)))
    trips = zip(flat, flat, flat, strict=True)
    return deque((RoundTrip(ended_s, took_s, bool(finished)) for ended_s, took_s, finished in trips), ROUND_TRIPS)


class Point(NamedTuple):
    """Where a resume can begin: with `state`, after `wakes` wakes, by reading the journal from position `since`.

    state: the core's and its strategy's; None, and the two numbers 0, for the beginning.
    code: that came to the state; None: of the beginning. checksums: of the values that were persisted with it.
    """

    since: int
    wakes: int
    state: Any
    code: Code | None = None
    checksums: Mapping[Ref, str] = {}

    @property
    def now_s(self) -> float:
        """By the run's clock."""
        return 0.0 if self.state is None else float(self.state[0]["now_s"])


BEGINNING = Point(0, 0, None)


class Snapshots:
    """The snapshots of one run: a JSON file each, in a folder that must be there.

    A file counts once the journal has a Snapshot record with its name and checksum; until then it is one that an
    engine did not live to finish. NaN and infinities are written as Python's json does.
    """

    def __init__(self, folder: Path) -> None:
        self._folder = folder

    def save(self, wakes: int, state: Json, checksums: Mapping[Ref, str] = {}) -> Snapshot:
        """Writes a state durably, and returns the record that the caller appends to the journal at once.

        The two before it are kept; older ones are deleted, and those that claim more wakes. Raises OSError.
        Cost: 20 ms a MB of JSON, and two syncs.
        """
        file = self._folder / f"snapshot-{wakes:09d}.json"
        content = {"format": _FORMAT, "wakes": wakes, "state": state, "checksums": checksums}
        data = json.dumps(content, separators=(",", ":")).encode()
        write_durably(file, [data])
        for number, later in self._files():
            if number > wakes:  # of a journal that has lost its end since
                later.unlink()
        for _, old in self._files()[:-_KEPT]:
            old.unlink()
        return Snapshot(wakes, file.name, sha256(data).hexdigest(), this_code())

    def points(self, journal: Journal | JournalReader) -> Iterator[Point]:
        """Where to resume, best first: the newest good snapshot, the one before it, and at last the beginning.

        A snapshot that is not as it was written is reported as a warning and passed over. The beginning always comes;
        whether the journal still reaches back to it shows when it is read (JournalDamaged).
        """
        for since, record, content in self.read(journal):
            if content["format"] == _FORMAT:
                yield Point(since, record.wakes, content["state"], record.code, content["checksums"])
            else:
                file = self._folder / record.file
                _log.warning("snapshot_passed_over", file=str(file), reason=f"it has format {content['format']}")
        yield BEGINNING

    def read(self, journal: Journal | JournalReader) -> Iterator[tuple[int, Snapshot, Any]]:
        """Yield each intact snapshot of any format, newest first: where the journal goes on, its record, its JSON."""
        for wakes, file in reversed(self._files()):
            recorded = _recorded(journal, wakes, file.name)
            if not recorded:
                continue
            try:
                data = read_file(file)
            except OSError as error:
                _log.warning("snapshot_passed_over", file=str(file), reason=f"it cannot be read: {error.strerror}")
                continue
            found = recorded.get(sha256(data).hexdigest())
            if found is None:
                _log.warning("snapshot_passed_over", file=str(file), reason="it fails its checksum")
                continue
            yield *found, json.loads(data)

    def needed_since(self) -> int:
        """The journal's records before this position may be forgotten: every snapshot that is kept comes after them."""
        files = self._files()
        return files[0][0] if len(files) == _KEPT else 0

    def _files(self) -> list[tuple[int, Path]]:
        """Wakes and path of each file, oldest first."""
        return sorted(
            (int(match[1]), path) for path in self._folder.iterdir() if (match := _SNAPSHOT.fullmatch(path.name))
        )


def _recorded(journal: Journal | JournalReader, wakes: int, file: str) -> dict[str, tuple[int, Snapshot]]:
    """For each checksum that the journal has for this file, that record and where the journal goes on from its state.

    A record that follows n wakes has a position of n at least, so nothing before that is read.
    """
    return {
        record.sha256: (position - record.lag if record.lag else position + 1, record)
        for position, record in enumerate(journal.records(since=wakes), start=wakes)
        if isinstance(record, Snapshot) and record.file == file
    }

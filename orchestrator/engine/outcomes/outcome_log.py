"""The files of an outcome log, and their writer.

The log is a folder of parts, named `<serial>-after-<number>.records`. A part continues the run after that event batch,
and so supersedes the later records of the parts before it. Parts have the framing of the journal's segments. The open
one gets a frame for each record. When it is closed, one with two compressed frames replaces it.
"""

from __future__ import annotations

import re
from compression import zstd
from contextlib import closing, suppress
from pathlib import Path
from threading import Lock
from typing import NamedTuple

import msgspec

from ripieno.orchestrator.engine.journal.file_journal import SegmentWriter
from ripieno.orchestrator.engine.journal.segment_file_format import (
    MAX_HEADER_BYTES,
    Header,
    SegmentReader,
    decode_header,
    encode_frame,
    encode_header,
)
from ripieno.orchestrator.engine.outcomes.outcome_records import (
    EngineStart,
    HandledBatch,
    TrialUpdate,
    merge_trial_updates,
)
from ripieno.orchestrator.engine.outcomes.record_encoding import PartCodec
from ripieno.orchestrator.engine.storage.safe_file_writes import read_file, write_durably
from ripieno.orchestrator.errors import JournalDamaged

PART_BYTES = 1 << 20
COMPRESSION_LEVEL = 6

BATCHES, TRIALS = b"b", b"t"
"""The first byte of a frame, in upper case if the rest is compressed. The rest is a MessagePack list of records."""

_NAME = re.compile(r"(\d{6,})-after-(\d+)\.records")
_ONE_ITEM = b"\x91"  # starts a MessagePack list
_split = msgspec.msgpack.Decoder(list[msgspec.Raw]).decode


class Part(NamedTuple):
    """A file of the log, which continues the run `after` this many event batches."""

    serial: int
    after: int
    path: Path


def list_parts(folder: Path) -> list[Part]:
    """Return the parts of a log, oldest first; none if the folder is missing."""
    named = ((_NAME.fullmatch(path.name), path) for path in folder.glob("*.records"))
    return sorted(Part(int(match[1]), int(match[2]), path) for match, path in named if match)


def read_part(part: Part, kind: bytes) -> tuple[list[msgspec.Raw], str]:
    """Return a part's encoded records of one kind up to any damage, and a description of that damage.

    An incomplete last frame is no damage: an engine is writing it, or was killed.
    """
    records: list[msgspec.Raw] = []
    try:
        for frame in SegmentReader(part.path, read_file(part.path)):
            if (mark := bytes(frame[:1])).lower() == kind:
                records += _split(zstd.decompress(frame[1:]) if mark.isupper() else frame[1:])
    except OSError as error:
        return records, f"{part.path} cannot be read ({error.strerror})"
    except JournalDamaged as damaged:
        return records, f"{part.path} is damaged from byte {damaged.offset:,}"
    except zstd.ZstdError, msgspec.DecodeError:
        return records, f"{part.path} has a record that cannot be decoded"
    return records, ""


def is_from_engine(part: Part) -> bool:
    """Return whether an engine wrote a part, and not a converter."""
    with suppress(OSError, JournalDamaged):
        return decode_header(part.path, read_file(part.path, MAX_HEADER_BYTES))[0].fence > 0
    return False


class OutcomeLogWriter:
    """The only writer of a log, from event batch `after` on. After an OSError, only `close` may follow.

    `fence` is that of the engine's journal, or 0 for a converter. A record survives a kill once `append` has returned.
    One thread appends, and any thread may `sync`.

    Cost: 20 µs per event batch, including compression.
    """

    _part: SegmentWriter | None

    def __init__(self, folder: Path, after: int, fence: int = 0) -> None:
        self._folder, self._fence = folder, fence
        self._serial = max((part.serial for part in list_parts(folder)), default=0)
        self._number = after
        self._switching = Lock()
        self._open_part()

    def append(self, record: EngineStart | HandledBatch) -> None:
        part = self._find_room()
        encoded = self._codec.encode(record)
        part.append(b"".join((BATCHES, _ONE_ITEM, encoded)))
        self._batches.append(msgspec.Raw(encoded))
        self._number = record.number

    def append_trials(self, update: TrialUpdate) -> None:
        self._find_room().append(b"".join((TRIALS, _ONE_ITEM, msgspec.msgpack.encode(update))))
        self._trials.append(update)

    def sync(self) -> None:
        """Make the appended records survive a power loss."""
        with self._switching:
            if self._part is not None:
                self._part.sync()

    def close(self) -> None:
        """Compress and sync the open part. Idempotent."""
        with self._switching:
            if (part := self._part) is None:
                return
            self._part = None
            head, seal = encode_header(part.header)
            frames = [head]
            trials = [merge_trial_updates(self._trials)] if self._trials else []
            for kind, records in ((TRIALS, trials), (BATCHES, self._batches)):
                packed = zstd.compress(msgspec.msgpack.encode(records), COMPRESSION_LEVEL)
                frame, seal = encode_frame(kind.upper() + packed, seal)
                frames.append(frame)
            with closing(part):
                try:
                    self._folder.mkdir(exist_ok=True)
                    write_durably(part.file, frames)
                except OSError:  # the part remains usable as it is
                    part.sync()

    def skip_to(self, number: int) -> None:
        """Continue after this event batch. Readers name the gap."""
        if number > self._number:
            self.close()
            self._number = number

    def _find_room(self) -> SegmentWriter:
        if self._part is None or self._part.size_bytes >= PART_BYTES:
            self.close()
            self._open_part()
        assert self._part is not None
        return self._part

    def _open_part(self) -> None:
        self._serial += 1
        self._codec = PartCodec(self._number)
        self._batches: list[msgspec.Raw] = []
        self._trials: list[TrialUpdate] = []
        self._folder.mkdir(exist_ok=True)
        file = self._folder / f"{self._serial:06d}-after-{self._number}.records"
        self._part = SegmentWriter(file, Header("", bytes(8), self._fence, self._number))

"""Reading of a journal folder, safe while an engine is writing to it."""

import gzip
import re
import zlib
from bisect import bisect_right
from collections import deque
from collections.abc import Iterator
from pathlib import Path

import msgspec

from ripieno.orchestrator.engine.journal.record_serialization import decode
from ripieno.orchestrator.engine.journal.records import Record, Started
from ripieno.orchestrator.engine.journal.segment_file_format import (
    MAX_HEADER_BYTES,
    Header,
    SegmentReader,
    decode_header,
)
from ripieno.orchestrator.engine.storage.safe_file_writes import open_file, read_file
from ripieno.orchestrator.errors import JournalDamaged

_SEGMENT = re.compile(r"segment-(\d{6,})\.log(?:\.gz)?")


def get_segment_path(folder: Path, number: int) -> Path:
    """Return the path of an uncompressed segment."""
    return folder / f"segment-{number:06d}.log"


def get_compressed_path(plain: Path) -> Path:
    """Return the path of a segment after compression."""
    return plain.with_name(plain.name + ".gz")


def list_segments(folder: Path) -> list[int]:
    """Return a folder's segment numbers in ascending order; none if it is missing. Raises JournalDamaged."""
    try:
        names = [path.name for path in folder.iterdir()]
    except FileNotFoundError:
        return []
    except OSError as error:
        raise JournalDamaged(str(folder), 0, f"the journal folder cannot be read ({error.strerror})") from None
    return sorted({int(match[1]) for name in names if (match := _SEGMENT.fullmatch(name))})


OTHER_JOURNAL = "the file belongs to another run with the same name"


class JournalReader:
    """A lock-free reader of a journal folder. It keeps no file open, so each call sees the current contents.

    Args:
        run: The expected run ID; None accepts any.

    Raises:
        JournalDamaged: From any method, for a corrupt record (other than a torn tail in the newest segment), another
            run's journal, or missing records.
    """

    def __init__(self, folder: Path, run: str | None = None) -> None:
        self._folder, self._run = folder, run

    def records(self, since: int = 0) -> Iterator[Record]:
        """Yield the complete records from position `since` onward, ignoring a torn tail.

        Cost: memory for one segment; 8 µs per batch of 8 results, and 1 µs per skipped record.
        """
        numbers, journal_id = list_segments(self._folder), self.read_journal_id()
        first = max(bisect_right(numbers, since, key=lambda number: self.header(number).position) - 1, 0)
        position: int | None = None
        for number in numbers[first:]:
            segment = self.segment(number)
            if segment.header.journal_id != journal_id:
                raise _make_foreign_error(segment.file, OTHER_JOURNAL)
            position = self._require_next(
                segment, min(since, segment.header.position) if position is None else position
            )
            for payload in segment:
                if position >= since:
                    yield _decode(segment, payload)
                position += 1
            if segment.end < segment.size and number != numbers[-1]:
                raise JournalDamaged(
                    str(segment.file), segment.end, "this journal file was truncated or damaged after it was written"
                )

    def started(self) -> Started | None:
        """Return the first record, which is never discarded, or None if the journal is empty."""
        first = next(self.records(), None)
        return first if isinstance(first, Started) else None

    def last(self) -> Record | None:
        """Return the last record, or None if the journal is empty. Cost: reads one segment."""
        for number in reversed(list_segments(self._folder)):
            segment = self.segment(number)
            if newest := list(deque(segment, maxlen=1)):
                return _decode(segment, newest[0])
        return None

    def read_journal_id(self) -> bytes:
        """Return the journal's random ID (see `Header`), or b"" if it is empty."""
        numbers = list_segments(self._folder)
        return self.header(numbers[0]).journal_id if numbers else b""

    def segment(self, number: int) -> SegmentReader:
        """Open a plain or compressed segment. The header is checked now, the frames during iteration."""
        segment = SegmentReader(*self._read(number))
        self._require_same_run(segment.file, segment.header)
        return segment

    def header(self, number: int) -> Header:
        """Read a segment's header. Cost: 0.1 ms, independent of its size."""
        file, data = self._read(number, MAX_HEADER_BYTES)
        header, _, _ = decode_header(file, data)
        self._require_same_run(file, header)
        return header

    def read_last_header(self) -> Header | None:
        """Return the newest segment's header, or None if there is none. Cost: 0.1 ms per segment.

        Raises:
            JournalDamaged: The first segment is missing, or a segment is foreign or out of order.
        """
        numbers = list_segments(self._folder)
        headers = [self.header(number) for number in numbers]
        if headers and headers[0].position > 0:
            raise JournalDamaged(
                str(get_segment_path(self._folder, numbers[0])), 0, "the first journal file is missing"
            )
        for number, before, header in zip(numbers[1:], headers, headers[1:], strict=False):
            file = get_segment_path(self._folder, number)
            if header.journal_id != before.journal_id:
                raise _make_foreign_error(file, OTHER_JOURNAL)
            if header.position < before.position or (header.fence, header.position) <= before[2:]:
                raise _make_foreign_error(
                    file,
                    "its records are older than those of the previous file, so it was probably copied here by mistake",
                )
        return headers[-1] if headers else None

    def _read(self, number: int, size: int = -1) -> tuple[Path, bytes]:
        """Return a segment's path and its first `size` bytes (all by default)."""
        plain = get_segment_path(self._folder, number)
        compressed = get_compressed_path(plain)
        try:
            try:
                return plain, read_file(plain, size)
            except FileNotFoundError:  # compressed, possibly since the folder was listed
                with open_file(compressed) as packed, gzip.open(packed) as unpacked:
                    return compressed, unpacked.read(size)
        except FileNotFoundError:
            raise JournalDamaged(str(plain), 0, "the segment is missing") from None
        except (EOFError, gzip.BadGzipFile, zlib.error) as error:
            raise JournalDamaged(str(compressed), 0, f"this journal file cannot be decompressed ({error})") from None
        except OSError as error:
            raise JournalDamaged(str(plain), 0, f"this journal file cannot be read ({error.strerror})") from None

    def _require_same_run(self, file: Path, header: Header) -> None:
        if self._run is not None and header.run != self._run:
            raise JournalDamaged(str(file), 0, f"the journal belongs to run {header.run!r}, not to {self._run!r}")

    def _require_next(self, segment: SegmentReader, expected: int) -> int:
        """Return the segment's first position, or raise if it is not the expected one."""
        if segment.header.position == expected:
            return expected
        raise JournalDamaged(
            str(segment.file),
            0,
            f"this journal file starts at record {segment.header.position} instead of {expected}. The records in "
            "between were deleted by `keep_journal: since_snapshot`, or their file is lost",
        )


def _make_foreign_error(file: Path, reason: str) -> JournalDamaged:
    return JournalDamaged(
        str(file), 0, f"this file is not part of the run's journal: {reason}. Move it out of the journal folder"
    )


def _decode(segment: SegmentReader, payload: memoryview) -> Record:
    try:
        return decode(payload)
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        raise JournalDamaged(
            str(segment.file),
            segment.end,
            f"a journal record cannot be decoded ({error}). If a newer Ripieno version wrote the run, install "
            "that version",
        ) from None

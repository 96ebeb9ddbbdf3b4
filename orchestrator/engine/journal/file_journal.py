"""The on-disk journal: segment files in a folder, written by one engine at a time."""

import errno
import gzip
import os
import secrets
import threading
from collections.abc import Callable, Iterator
from itertools import pairwise
from pathlib import Path
from typing import NamedTuple

import structlog

from ripieno._shared.warning_kinds import Warn
from ripieno.orchestrator.engine.journal.lock import JournalLock, Lease
from ripieno.orchestrator.engine.journal.reader import (
    JournalReader,
    get_compressed_path,
    get_segment_path,
    list_segments,
)
from ripieno.orchestrator.engine.journal.record_serialization import encode
from ripieno.orchestrator.engine.journal.records import Record
from ripieno.orchestrator.engine.journal.segment_file_format import Header, SegmentReader, encode_frame, encode_header
from ripieno.orchestrator.engine.storage.safe_file_writes import write_durably
from ripieno.orchestrator.errors import JournalDamaged


class SegmentWriter:
    """Durably creates a segment and appends frames to it.

    One thread appends; any thread may `sync` until `close`. `size_bytes` is the current file size.
    """

    def __init__(self, file: Path, header: Header) -> None:
        self.file, self.header = file, header
        data, self._seal = encode_header(header)
        write_durably(file, [data])
        self.size_bytes = len(data)
        self._descriptor = os.open(file, os.O_WRONLY | os.O_APPEND)

    def append(self, payload: bytes) -> None:
        """Write one frame. On OSError the segment is unchanged. Cost: 3 µs for 800 bytes."""
        frame, seal = encode_frame(payload, self._seal)
        try:
            written = os.write(self._descriptor, frame)
        except OSError as error:
            raise OSError(error.errno, error.strerror, str(self.file)) from None
        if written < len(frame):
            os.ftruncate(self._descriptor, self.size_bytes)
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC), str(self.file))
        self.size_bytes += written
        self._seal = seal

    def sync(self) -> None:
        """Make the appended frames survive a power loss. Raises OSError. Cost: one fdatasync."""
        os.fdatasync(self._descriptor)

    def close(self) -> None:
        """Close the file."""
        os.close(self._descriptor)
        self._descriptor = -1


_SYNC_EVERY_S = 0.05
_log = structlog.get_logger()


class TornTail(NamedTuple):
    """An incomplete append by the previous engine, truncated from the newest segment on opening."""

    file: str
    offset: int
    lost_bytes: int


class FileJournal:
    """A run's journal, opened for writing. Creates the folder if needed.

    Each engine starts a new segment with a higher fencing number. Segments are closed at `segment_bytes` and then
    compressed. The first record has its own segment, which is never deleted. A crash loses no record for which `append`
    returned; a power loss loses at most the last 50 ms of unsynced records.

    Use it from one thread. It owns a sync thread and a compression thread. No other engine can write to the folder
    until `close` or the end of this process.

    Args:
        run: Run ID. A journal of another run is rejected.
        lease: Acquires write access to the folder, or raises.

    Attributes:
        fence: The lease's fencing number. With the default lock it counts engines from 1.
        torn: The incomplete record truncated on opening, if any.

    Raises:
        JournalHeld: Another engine is writing the journal.
        JournalDamaged: The journal belongs to another run, has a foreign segment, or has a corrupt newest segment.
            Nothing was modified.
        OSError: The folder is not writable.
    """

    def __init__(
        self,
        folder: Path,
        run: str,
        *,
        lease: Callable[[Path], Lease] = JournalLock,
        segment_bytes: int = 2 << 20,
    ) -> None:
        folder.mkdir(parents=True, exist_ok=True)
        self._folder, self._segment_bytes = folder, segment_bytes
        self._reader = JournalReader(folder, run)
        self._lease = lease(folder)
        try:
            last = self._reader.read_last_header()
            self._number, self.position, self.torn = _recover_end(folder, self._reader)
            journal_id, newest = (last.journal_id, last.fence) if last else (secrets.token_bytes(8), 0)
            self.fence = self._lease.fence(newest)
            self._number += 1
            header = Header(run, journal_id, self.fence, self.position)
            self._segment = SegmentWriter(get_segment_path(folder, self._number), header)
        except BaseException:
            self._lease.release()
            raise
        self._switching = threading.Lock()  # guards syncing and replacing the open segment
        self._unsynced = False
        self._sync_error: OSError | None = None
        self._closing = threading.Event()
        self._syncer = threading.Thread(target=self._sync_regularly, name="journal-sync", daemon=True)
        self._syncer.start()
        self._compressor = self._compress_closed()

    def append(self, record: Record) -> None:
        """Append a record. After the call returns, it survives a SIGKILL; after an error, the journal is unchanged.

        Raises:
            JournalLost: Another engine has taken over.
            OSError: The disk is full or failing.
            TypeError, OverflowError, UnicodeEncodeError: The record cannot be serialized; see `encode`.

        Cost: 5 µs for a batch of 8 results, plus three syncs per `segment_bytes`.
        """
        payload = encode(record)
        self._lease.check()
        self._require_synced()
        if self._segment.size_bytes >= self._segment_bytes or (
            self.position == 1 and self._segment.header.position == 0
        ):
            self._rotate()
        self._segment.append(payload)
        self._unsynced = True
        self.position += 1

    def records(self, since: int = 0) -> Iterator[Record]:
        """Iterate over records; see `JournalReader.records`."""
        return self._reader.records(since)

    def sync(self) -> None:
        """Make all appended records survive a power loss. Raises OSError. Cost: at most one fdatasync."""
        with self._switching:
            self._require_synced()
            if self._unsynced:
                self._unsynced = False  # clear first, so that a concurrent append sets it again
                try:
                    self._segment.sync()
                except OSError as error:
                    self._sync_error = error
                    raise

    def forget(self, before: int) -> None:
        """Delete segments that lie entirely before a position, except the first. Positions do not change.

        A crash during the call leaves the records from `before` onward readable.
        """
        self._compressor.join()
        numbers = list_segments(self._folder)
        for number, following in pairwise(numbers):
            if self._reader.header(following).position > before:
                break
            if self._reader.header(number).position > 0:
                plain = get_segment_path(self._folder, number)
                plain.unlink(missing_ok=True)
                get_compressed_path(plain).unlink(missing_ok=True)

    def skip_to(self, position: int) -> None:
        """Continue at a later position, as if `forget` had deleted the records in between. Raises OSError."""
        if position > self.position:
            self.position = position
            self._rotate()

    def close_segment(self) -> None:
        """Start a new segment and compress the closed ones, so that all records can be backed up.

        Raises OSError or JournalLost.
        Cost: three syncs, plus 10 ms per MB for compression.
        """
        self._lease.check()
        if self.position > self._segment.header.position:
            self._rotate()
        self._compressor.join()
        _compress(self._folder, self._number)

    def close(self) -> None:
        """Sync and release the lease. Idempotent. If the sync raises OSError, the journal is still closed."""
        if self._closing.is_set():
            return
        self._closing.set()
        self._syncer.join()
        self._compressor.join()
        try:
            self.sync()
        finally:
            self._segment.close()
            self._lease.release()

    def _rotate(self) -> None:
        """Switch to a new segment. The old one is synced first, so only the newest can have a torn tail."""
        self.sync()
        closed = self._segment
        header = closed.header._replace(position=self.position)
        following = SegmentWriter(get_segment_path(self._folder, self._number + 1), header)
        with self._switching:
            self._segment = following
            self._number += 1
        closed.close()
        if not self._compressor.is_alive():
            self._compressor = self._compress_closed()

    def _require_synced(self) -> None:
        """Raise if a sync has ever failed, because the disk contents are then unknown."""
        if self._sync_error is not None:
            raise OSError(self._sync_error.errno, self._sync_error.strerror, str(self._segment.file))

    def _sync_regularly(self) -> None:
        while not self._closing.wait(_SYNC_EVERY_S):
            try:
                self.sync()
            except OSError as error:
                _log.error("journal_not_synced", file=str(self._segment.file), error=str(error))
                return

    def _compress_closed(self) -> threading.Thread:
        """Start a thread that compresses all closed segments, including any that a crash left uncompressed."""
        compressor = threading.Thread(
            target=_compress, args=(self._folder, self._number), name="journal-compress", daemon=True
        )
        compressor.start()
        return compressor


def _recover_end(folder: Path, reader: JournalReader) -> tuple[int, int, TornTail | None]:
    """Truncate any torn tail. Return the newest segment's number, the next record position and the tail."""
    numbers = list_segments(folder)
    if not numbers:
        return 0, 0, None
    newest = _read(reader, numbers[-1])
    for number in numbers[1:-1][-1:]:  # a gap after the first segment is valid: old segments may have been deleted
        if (end := _get_end_position(_read(reader, number))) != newest.header.position:
            reason = f"it starts at record {newest.header.position}, expected {end}"
            raise JournalDamaged(
                str(newest.file), 0, f"this journal file does not start where the previous one ends: {reason}"
            )
    torn = TornTail(str(newest.file), newest.end, newest.size - newest.end) if newest.end < newest.size else None
    if newest.file == get_segment_path(folder, numbers[-1]):
        with newest.file.open("r+b") as file:
            file.truncate(newest.end)
            os.fsync(file.fileno())  # the previous engine may have died before syncing
    elif torn:
        raise JournalDamaged(torn.file, torn.offset, "this journal file was truncated or damaged after it was written")
    if torn:
        Warn.RECOVERED.emit("torn_tail_cut", file=torn.file, offset=torn.offset, lost_bytes=torn.lost_bytes)
    return numbers[-1], _get_end_position(newest), torn


def _read(reader: JournalReader, number: int) -> SegmentReader:
    """Read a segment to its end."""
    segment = reader.segment(number)
    for _ in segment:
        pass
    return segment


def _get_end_position(segment: SegmentReader) -> int:
    return segment.header.position + segment.count


def _compress(folder: Path, newest: int) -> None:
    """Compress the segments older than `newest`. A complete copy of each exists at all times."""
    for number in list_segments(folder):
        plain = get_segment_path(folder, number)
        if number < newest and plain.exists():
            try:
                compressed = get_compressed_path(plain)
                if not compressed.exists():  # it exists if a crash came before the unlink
                    write_durably(compressed, [gzip.compress(plain.read_bytes(), 1, mtime=0)])
                plain.unlink()
            except OSError as error:  # the uncompressed segment remains usable
                Warn.SLOWER.emit("segment_not_compressed", file=str(plain), error=str(error))

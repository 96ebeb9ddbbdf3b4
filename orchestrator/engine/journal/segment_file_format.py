"""The binary format of a segment: a header, then frames protected by chained checksums.

    header  magic 8s | format u16 | birth 8s | fence u64 | position u64 | length of run id u16 | run id | CRC32 u32
    frame   length u32 | CRC32 of the payload u32 | seal u32 | payload

A frame's seal is the CRC32 of its length and payload checksum, continued from the previous seal (or from the header's
checksum). A modified, missing, reordered or foreign frame is therefore detected. Because the seal covers the length, an
incomplete append can be distinguished from corruption:

- Torn: the bytes after the last valid frame are the start of another frame, or zeros (left by a power loss). Only the
  unsynced end of the newest segment can be torn.
- Damaged: anything else.
"""

import struct
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple
from zlib import crc32

from ripieno.orchestrator.errors import JournalDamaged

_MAGIC = b"ripieno\0"
_FORMAT = 2
_HEAD = struct.Struct("<8sH8sQQH")
_HEAD_1 = struct.Struct("<8sHQQH")
_CRC = struct.Struct("<I")
_SEALED = struct.Struct("<II")
_FRAME = struct.Struct("<III")

NO_JOURNAL_ID = b"format 1"
"""Stands for `journal_id` in a header of format 1, which lacks it."""

MAX_HEADER_BYTES = _HEAD.size + 0xFFFF + _CRC.size


class Header(NamedTuple):
    """A segment's header.

    Attributes:
        journal_id: 8 random bytes that identify the journal, since runs in two state folders may share a name.
        fence: Fencing number of the engine that wrote the segment.
        position: Position of the segment's first record, from 0.
    """

    run: str
    journal_id: bytes
    fence: int
    position: int


def encode_header(header: Header) -> tuple[bytes, int]:
    """Return the encoded header and the initial seal."""
    run = header.run.encode()
    head = _HEAD.pack(_MAGIC, _FORMAT, header.journal_id, header.fence, header.position, len(run)) + run
    seal = crc32(head)
    return head + _CRC.pack(seal), seal


def encode_frame(payload: bytes, seal: int) -> tuple[bytes, int]:
    """Return a payload's frame and the updated seal. Cost: 1 µs for 800 bytes."""
    sealed = _SEALED.pack(len(payload), crc32(payload))
    seal = crc32(sealed, seal)
    return b"".join((sealed, _CRC.pack(seal), payload)), seal


def decode_header(file: Path, data: bytes) -> tuple[Header, int, int]:
    """Return a segment's header, the header's length in bytes and the initial seal.

    Raises:
        JournalDamaged: The data is not a segment, has a newer format, or fails its checksum.
    """
    head = _HEAD_1 if data.startswith(_MAGIC + b"\1\0") else _HEAD
    if data[: len(_MAGIC)] != _MAGIC[: len(data)] or len(data) < head.size + _CRC.size:
        raise JournalDamaged(str(file), 0, "this file is not a Ripieno journal file")
    _, version, *journal_id, fence, position, run_bytes = head.unpack_from(data)
    if version not in (1, _FORMAT):
        raise JournalDamaged(
            str(file),
            len(_MAGIC),
            f"the journal file has format version {version}, but this version of Ripieno reads format {_FORMAT}. "
            "Install the version that wrote the run",
        )
    end = head.size + run_bytes
    seal = crc32(data[:end])
    if data[end : end + _CRC.size] != _CRC.pack(seal):
        raise JournalDamaged(str(file), 0, "the journal file's header fails its checksum")
    return (
        Header(data[head.size : end].decode(), journal_id[0] if journal_id else NO_JOURNAL_ID, fence, position),
        end + _CRC.size,
        seal,
    )


class SegmentReader:
    """A single-use iterator over the verified payloads of one segment.

    Attributes:
        end: Offset after the last valid frame. After iteration, `end < size` means a torn tail.
        count: Frames read so far.
        seal: The seal that a frame appended at `end` would continue.

    Raises:
        JournalDamaged: The header or a frame is corrupt.
    """

    def __init__(self, file: Path, data: bytes) -> None:
        self.file, self.size = file, len(data)
        self.header, self.end, self.seal = decode_header(file, data)
        self.count = 0
        self._data = data

    def __iter__(self) -> Iterator[memoryview]:
        view = memoryview(self._data)
        while self.end + _FRAME.size <= self.size:
            length, checksum, seal = _FRAME.unpack_from(view, self.end)
            start = self.end + _FRAME.size
            if crc32(view[self.end : self.end + _SEALED.size], self.seal) != seal:
                return self._require_torn_tail(start, "a journal record's header fails its checksum")
            if crc32(view[start : start + length]) != checksum:
                return self._require_torn_tail(start + length, "a record fails its checksum")
            yield view[start : start + length]
            self.end, self.seal = start + length, seal
            self.count += 1

    def _require_torn_tail(self, frame_end: int, reason: str) -> None:
        """Raise JournalDamaged unless only zeros follow the invalid frame."""
        if len(self._data.rstrip(b"\0")) > frame_end:
            raise JournalDamaged(str(self.file), self.end, reason)

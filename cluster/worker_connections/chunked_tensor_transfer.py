"""Values as checksummed chunks, for workers that share no memory with the engine."""

from collections.abc import Callable, Iterator, Mapping, Sequence
from time import monotonic
from zlib import crc32

from ripieno.cluster.mmap_cache import PIECE_BYTES, drop_pages
from ripieno.cluster.shared_memory import Draft
from ripieno.cluster.worker_connections.frozen_weight_deduplication import Segment
from ripieno.protos.ripieno_pb2 import Chunk, Transfer

CHUNK_BYTES = 1 << 19
"""The largest chunk. Between 256 KiB and 1 MiB a gRPC stream over TLS is fastest."""

SMALL_BYTES = 1 << 15
"""The smallest chunk. A value up to this size is one chunk, and may be sent between the chunks of another."""

CHUNK_S = 0.04
"""Target sending time of one chunk, which bounds the delay of a control message."""

COPY_BYTES = 1 << 23
"""Maximum bytes that one chunk makes its receiver copy from a segment."""


class TransferFailed(Exception):
    """A value was corrupted or rejected in transit."""

    def __init__(self, name: str, reason: str) -> None:
        super().__init__(name, reason)
        self.name, self.reason = name, reason

    def __str__(self) -> str:
        return f"transfer of value {self.name} failed: {self.reason}"


class ChunkSize:
    """The size of a stream's next chunk, adapted to how quickly the stream takes them."""

    def __init__(self) -> None:
        self.size_bytes = 2 * SMALL_BYTES

    def adapt(self, took_s: float) -> None:
        """Update the size from the sending time of the latest chunk."""
        if took_s > CHUNK_S:
            self.size_bytes = max(int(self.size_bytes * CHUNK_S / took_s), self.size_bytes // 4, SMALL_BYTES)
        elif took_s < CHUNK_S / 2:
            self.size_bytes = min(self.size_bytes + self.size_bytes // 4, CHUNK_BYTES)


def split(
    name: str, value: memoryview, start: int = 0, known: Sequence[Segment] = (), size: ChunkSize | None = None
) -> Iterator[Chunk]:
    """Lazily yield the chunks of a value, at least one.

    Args:
        name: The value's name.
        value: Its bytes.
        start: Bytes that the receiver has from an interrupted transfer.
        known: Segments that the receiver has, sorted by offset. They are referenced instead of sent.
        size: Adaptive chunk size. None means CHUNK_BYTES.

    Cost: One copy and one CRC-32 of the bytes sent.
    """
    offset, total = min(start, len(value)), len(value)
    while True:
        upcoming = next((segment for segment in known if offset < segment.end), None)
        if upcoming is not None and upcoming.offset <= offset:
            length = min(upcoming.end - offset, COPY_BYTES)
            copy = Chunk.Copy(segment=upcoming.digest, offset=offset - upcoming.offset, size_bytes=length)
            yield Chunk(name=name, offset=offset, size_bytes=total, copy=copy)
        else:
            length = min((upcoming.offset if upcoming else total) - offset, size.size_bytes if size else CHUNK_BYTES)
            data, started_s = bytes(value[offset : offset + length]), monotonic()
            if total > PIECE_BYTES:
                drop_pages(value[offset : offset + length])
            yield Chunk(name=name, offset=offset, size_bytes=total, data=data, crc32=crc32(data))
            if size is not None and length == size.size_bytes:
                size.adapt(monotonic() - started_s)
        offset += length
        if offset >= total:
            return


class ChunkAssembler:
    """Reassembler of chunks, across reconnects. Holds at most one unfinished value.

    Args:
        allocate: Returns a buffer for a value of the given size.
        segments: By digest, the bytes that chunks may reference.
    """

    def __init__(self, allocate: Callable[[int], Draft], segments: Mapping[bytes, memoryview] = {}) -> None:
        self._allocate, self._segments = allocate, segments
        self._name, self._offset = "", 0
        self._draft: Draft | None = None

    @property
    def progress(self) -> list[Transfer]:
        """The offset reached in the unfinished value, if there is one."""
        return [Transfer(name=self._name, offset=self._offset)] if self._name else []

    def add(self, chunk: Chunk) -> Draft | None:
        """Add a chunk and return the value if it is now complete, else None.

        Raises:
            TransferFailed: The checksum or order is wrong. The remaining chunks of that value raise too.
            SharedMemoryFull: There is no space for the value.
        """
        try:
            data = self._read(chunk)
        except TransferFailed:
            self.forget(chunk.name)
            raise
        if chunk.offset == 0 and len(data) == chunk.size_bytes:
            draft = self._allocate(len(data))
            draft.buffer[:] = data
            return draft
        if chunk.offset == 0:
            self.forget(self._name)
            self._draft, self._name = self._allocate(chunk.size_bytes), chunk.name
        assert self._draft is not None
        draft, self._offset = self._draft, chunk.offset + len(data)
        draft.buffer[chunk.offset : self._offset] = data
        if chunk.size_bytes > PIECE_BYTES:
            drop_pages(draft.buffer[chunk.offset : self._offset])
            if isinstance(data, memoryview):  # copied from a segment
                drop_pages(data)
        if self._offset < chunk.size_bytes:
            return None
        self.forget(chunk.name)
        return draft

    def forget(self, name: str | None = None) -> None:
        """Free the unfinished value if it has this name, or unconditionally if `name` is None."""
        if name is None or name == self._name:
            self._name, self._offset, self._draft = "", 0, None

    def _read(self, chunk: Chunk) -> bytes | memoryview:
        """Validate a chunk and return its bytes. Raises TransferFailed."""
        if chunk.offset:
            due = self._offset if chunk.name == self._name else 0
            if self._draft is None or chunk.offset != due:
                raise TransferFailed(chunk.name, f"received offset {chunk.offset}, expected {due}")
            if chunk.size_bytes != (announced := len(self._draft.buffer)):
                raise TransferFailed(
                    chunk.name,
                    f"a transfer's declared size changed from {announced} to {chunk.size_bytes} bytes while it was "
                    "being received; this is an internal error, please report it",
                )
        data: bytes | memoryview = chunk.data
        if crc32(data) != chunk.crc32:
            raise TransferFailed(
                chunk.name,
                f"checksum mismatch in the chunk at offset {chunk.offset} of a data transfer; "
                "if this recurs, check the network and the memory of both machines",
            )
        if chunk.HasField("copy"):
            data = self._segments.get(chunk.copy.segment, b"")[chunk.copy.offset :][: chunk.copy.size_bytes]
            if len(data) != chunk.copy.size_bytes:
                raise TransferFailed(
                    chunk.name,
                    f"the chunk at offset {chunk.offset} of a data transfer refers to earlier data that the receiver "
                    "does not have; this is an internal error, please report it",
                )
        if chunk.offset + len(data) > chunk.size_bytes:
            raise TransferFailed(
                chunk.name,
                f"a transfer contains more data than its declared size of {chunk.size_bytes} bytes; "
                "this is an internal error, please report it",
            )
        return data

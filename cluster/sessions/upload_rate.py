"""A worker's upload rate, used to estimate the duration of a skipped upload."""

from __future__ import annotations

from protos import ripieno_pb2 as pb

OPTIMISM = 0.95
"""Applied for each upload that is left out, so that a link that was slow once is eventually measured again."""


class UploadRate:
    """Measured between the chunks of the latest value that had several."""

    def __init__(self) -> None:
        self._s_per_byte: float | None = None
        self._name, self._began_s, self._bytes = "", 0.0, 0

    @property
    def known(self) -> bool:
        return self._s_per_byte is not None

    def observe(self, chunk: pb.Chunk, now_s: float) -> None:
        """Take in a chunk that has just arrived."""
        if chunk.offset and chunk.name == self._name:
            self._bytes += len(chunk.data) + chunk.copy.size_bytes
            self._s_per_byte = (now_s - self._began_s) / max(self._bytes, 1)
        elif len(chunk.data) < chunk.size_bytes:
            self._name, self._began_s, self._bytes = chunk.name, now_s, 0

    def interrupt(self) -> None:
        """The stream broke: the time until the next chunk says nothing of the link."""
        self._name = ""

    def skip(self, size_bytes: int) -> float:
        """Return the seconds that so many bytes would have taken."""
        if self._s_per_byte is None:
            return 0.0
        self._s_per_byte *= OPTIMISM
        return size_bytes * self._s_per_byte

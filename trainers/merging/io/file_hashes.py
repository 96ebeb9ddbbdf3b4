"""SHA-256 of a model's files, computed while the merge reads them so that each is read from disk once."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from threading import Lock

from ripieno.trainers.merging.errors import SourceInvalid
from ripieno.trainers.tensors.file_sha256 import get_file_digest

CHANGED = "changed while it was being read; run the merge again"


class Digests:
    """Incremental, thread-safe hashes of several files. `source` names the model in errors. Cost: 0.6 s per GB."""

    def __init__(self, source: str, files: Sequence[Path]) -> None:
        self._lock, self._hashes = Lock(), dict[Path, str]()
        self._parts, self._pending_bytes = self._hash_chunks(source, files), 0

    def hash_more(self, size_bytes: int) -> None:
        """Hash about `size_bytes` more bytes, which the caller is reading too. Raises SourceInvalid.

        If another thread is hashing, the bytes are left to that thread or to the next call.
        """
        self._pending_bytes += size_bytes  # a race here only affects pacing; `finish` hashes whatever remains
        if self._lock.acquire(blocking=False):
            try:
                while self._pending_bytes > 0 and (part := next(self._parts, 0)):
                    self._pending_bytes -= part
            finally:
                self._lock.release()

    def finish(self) -> Mapping[Path, str]:
        """Return the hex digest of every file. Raises SourceInvalid if a file has changed."""
        with self._lock:
            for _ in self._parts:
                pass
            return self._hashes

    def _hash_chunks(self, source: str, files: Sequence[Path]) -> Iterator[int]:
        """Hash the files chunk by chunk, yielding each chunk's size."""
        for file in files:
            digest = get_file_digest(file)
            while size := digest.hash_more():
                yield size
            sha256 = digest.finish()
            if sha256 is None:
                raise SourceInvalid(source, f"{file} {CHANGED}")
            self._hashes[file] = sha256

"""The SHA-256 of a model's files, made while they are read for something else: from the disk they come once."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from threading import Lock

from trainers.merging.errors import SourceInvalid
from trainers.numbers.file_digest import digest_of

CHANGED = "was changed while it was read; begin again"


class Digests:
    """Of several files, one after another, as far as they were asked for. For many threads.

    source: whose they are, for errors. Cost: 0.6 s a GB.
    """

    def __init__(self, source: str, files: Sequence[Path]) -> None:
        self._lock, self._made = Lock(), dict[Path, str]()
        self._parts, self._owed = self._digested(source, files), 0

    def go_on(self, size_bytes: int) -> None:
        """By so many bytes or a few more, which the caller has just read or is about to. Raises SourceInvalid.

        While another thread is at it, they are left to that one, or to the next.
        """
        self._owed += size_bytes  # only the pace hangs on it: what two threads miscount, `finish` makes up for
        if self._lock.acquire(blocking=False):
            try:
                while self._owed > 0 and (part := next(self._parts, 0)):
                    self._owed -= part
            finally:
                self._lock.release()

    def finish(self) -> Mapping[Path, str]:
        """All of them, as 64 hex digits. Raises SourceInvalid: a file was changed meanwhile."""
        with self._lock:
            for _ in self._parts:
                pass
            return self._made

    def _digested(self, source: str, files: Sequence[Path]) -> Iterator[int]:
        """Digests part by part; yields how large each was."""
        for file in files:
            digest = digest_of(file)
            while size := digest.go_on():
                yield size
            made = digest.finish()
            if made is None:
                raise SourceInvalid(source, f"{file} {CHANGED}")
            self._made[file] = made

"""How a run ended, as its journal has it: the files that lie beside it are held against that wherever they are read."""

from __future__ import annotations

from functools import lru_cache
from hashlib import file_digest, sha256
from pathlib import Path

from orchestrator.errors import BadInput, JournalDamaged
from orchestrator.journal.codec import encode
from orchestrator.journal.reader import JournalReader
from orchestrator.journal.records import Ended
from orchestrator.storage.durable import open_file
from orchestrator.storage.folder import RunFolder


class NotAsLeft(BadInput):
    """A model's file in a run's folder is not the one that the run left there. problem: a clause."""

    def __init__(self, run: str, file: str, problem: str) -> None:
        super().__init__(run, file, problem)
        self.run, self.file, self.problem = run, file, problem

    def __str__(self) -> str:
        return f"{self.file} {self.problem}. `ripieno resume {self.run}` writes it again from what the run has kept."


def end_of(files: RunFolder) -> Ended | None:
    """The end that the run's journal has; None: it was not carried to one. Raises JournalDamaged."""
    last = JournalReader(files.journal, files.run).last()
    return last if isinstance(last, Ended) else None


def mark_of(files: RunFolder, ended: Ended | None) -> str:
    """What only this run's journal, at this end, comes to. Raises JournalDamaged."""
    birth = JournalReader(files.journal, files.run).birth()
    return sha256(birth + (encode(ended) if ended else b"")).hexdigest()


def models_of(files: RunFolder) -> dict[str, str]:
    """SHA-256 of every model's file in a run's folder, by its path in there. Cost: 0.5 s a GB."""
    found = [files.model, *sorted(files.models.rglob("*"))]
    return {str(file.relative_to(files.path)): _sha256(file) for file in found if file.is_file()}


def require_as_left(files: RunFolder, file: Path) -> None:
    """That a model's file is the one that the run's end speaks of.

    Raises NotAsLeft. Cost: 0.5 s a GB, once a process.
    """
    name = str(file.relative_to(files.path))
    try:
        ended = end_of(files)
    except JournalDamaged as damaged:
        raise NotAsLeft(files.run, str(file), f"cannot be held against the run's journal ({damaged.reason})") from None
    if ended is None:
        raise NotAsLeft(files.run, str(file), "cannot be relied on: the run's journal has no end")
    unrecorded = JournalReader(files.journal, files.run).is_of_first_release()
    if not unrecorded and not _is(file, ended.models.get(name, "")):
        raise NotAsLeft(files.run, str(file), "is not the file that the run left, by its SHA-256")


def as_left(files: RunFolder, ended: Ended) -> bool:
    """Whether every model's file that a run left is there as it was."""
    return all(_is(files.path / name, digest) for name, digest in ended.models.items())


def _is(file: Path, digest: str) -> bool:
    try:
        return _sha256(file) == digest
    except OSError:
        return False


def _sha256(file: Path) -> str:
    stat = file.stat()
    return _digest(file, (stat.st_ino, stat.st_size, stat.st_mtime_ns, stat.st_ctime_ns))


@lru_cache(maxsize=1024)
def _digest(file: Path, seen: tuple[int, ...]) -> str:
    """seen: what tells a file that was changed since."""
    with open_file(file) as opened:
        return file_digest(opened, "sha256").hexdigest()

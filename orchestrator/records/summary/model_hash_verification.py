"""Verification of a run's model files against the hashes in its journal's end record."""

from __future__ import annotations

from functools import lru_cache
from hashlib import file_digest, sha256
from pathlib import Path

from ripieno.orchestrator.engine.journal.reader import JournalReader
from ripieno.orchestrator.engine.journal.record_serialization import encode
from ripieno.orchestrator.engine.journal.records import Ended
from ripieno.orchestrator.engine.storage.run_folder import RunFolder
from ripieno.orchestrator.engine.storage.safe_file_writes import open_file
from ripieno.orchestrator.errors import BadInput, JournalDamaged
from ripieno.orchestrator.records.migrations.first_release import is_first_release


class ModelFileChanged(BadInput):
    """A model file in a run's folder differs from the one that the run saved."""

    def __init__(self, run: str, file: str, problem: str) -> None:
        super().__init__(run, file, problem)
        self.run, self.file, self.problem = run, file, problem

    def __str__(self) -> str:
        return (
            f"{self.file} {self.problem}. Run `ripieno resume {self.run}` to write the file again from the saved state."
        )


def read_end_record(files: RunFolder) -> Ended | None:
    """Return the journal's end record, or None if the run did not finish. Raises JournalDamaged."""
    last = JournalReader(files.journal, files.run).last()
    return last if isinstance(last, Ended) else None


def hash_journal_end(files: RunFolder, ended: Ended | None) -> str:
    """Return a hash that identifies this run's journal and end record. Raises JournalDamaged."""
    journal_id = JournalReader(files.journal, files.run).read_journal_id()
    return sha256(journal_id + (encode(ended) if ended else b"")).hexdigest()


def hash_model_files(files: RunFolder) -> dict[str, str]:
    """Return the SHA-256 of each model file and table of predictions, by relative path. Cost: 0.5 s per GB."""
    found = [files.model, files.predictions, *sorted(files.models.rglob("*"))]
    return {str(file.relative_to(files.path)): _hash_file(file) for file in found if file.is_file()}


def verify_model_file(files: RunFolder, file: Path) -> None:
    """Check a model file against the hash in the run's end record.

    Raises ModelFileChanged. Cost: 0.5 s per GB, once per process.
    """
    name = str(file.relative_to(files.path))
    try:
        ended = read_end_record(files)
    except JournalDamaged as damaged:
        raise ModelFileChanged(
            files.run, str(file), f"cannot be verified, because the run's journal is damaged ({damaged.reason})"
        ) from None
    if ended is None:
        raise ModelFileChanged(
            files.run, str(file), "cannot be verified, because the run's journal does not record the end of the run"
        )
    if not is_first_release(files) and not _has_digest(file, ended.models.get(name, "")):  # it recorded no hashes
        raise ModelFileChanged(files.run, str(file), "is not the file that the run saved: its SHA-256 differs")


def are_models_unchanged(files: RunFolder, ended: Ended) -> bool:
    """Return True if every model file that the run saved is present and unchanged."""
    return all(_has_digest(files.path / name, digest) for name, digest in ended.models.items())


def _has_digest(file: Path, digest: str) -> bool:
    try:
        return _hash_file(file) == digest
    except OSError:
        return False


def _hash_file(file: Path) -> str:
    stat = file.stat()
    return _hash_file_cached(file, (stat.st_ino, stat.st_size, stat.st_mtime_ns, stat.st_ctime_ns))


@lru_cache(maxsize=1024)
def _hash_file_cached(file: Path, identity: tuple[int, ...]) -> str:
    """Hash a file. `identity` holds its stat fields, so that a modified file misses the cache."""
    with open_file(file) as opened:
        return file_digest(opened, "sha256").hexdigest()

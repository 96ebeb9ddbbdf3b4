"""Selection of the data among the files that a task opens, and their digests within a budget."""

from __future__ import annotations

import hashlib
import site
import sysconfig
from collections.abc import Callable, Iterable
from math import inf
from pathlib import Path
from time import monotonic

import msgspec

from ripieno._shared.run_logging.data_files import WatchedFiles, name_file
from ripieno.orchestrator.engine.storage.run_folder import RunFolder

CHANGED, MISSING = "changed", "missing"
BUDGET_BYTES = 1 << 30
MAX_SAMPLED_FILES = 256
MAX_WHOLE_FILES = 20_000
BLOCKS = 16
BLOCK_BYTES = 1 << 16
SAMPLED_BYTES = BLOCKS * BLOCK_BYTES

_digests: dict[tuple[Path, int, int, int], str] = {}  # of large files, by version; splits often share one


class FileRecord(msgspec.Struct, frozen=True, omit_defaults=True):
    """A data file. One with a `problem`, `CHANGED` or `MISSING`, has no size and no digest."""

    name: str
    size_bytes: int = 0
    sha256: str = ""
    sampled_sha256: str = ""
    problem: str = ""

    def describe(self) -> str:
        if self.sha256:
            return f"{self.name} (sha256 {self.sha256[:12]})"
        if self.sampled_sha256:
            return f"{self.name} (sampled digest {self.sampled_sha256[:12]})"
        return f"{self.name} ({self.problem or 'size only'})"


def select_data_files(watched: WatchedFiles, may_be_data: Callable[[Path], bool]) -> set[str]:
    """Return the names of the data files. Those in libraries and hidden folders count only if Ripieno read them."""
    libraries = tuple(f"{folder}/" for folder in (sysconfig.get_path("stdlib"), *site.getsitepackages()))
    names = set(map(name_file, watched.reported))
    for file in watched.opened:
        if str(file).startswith(libraries) or not may_be_data(file):
            continue
        name = name_file(file)
        is_hidden = any(part.startswith(".") and part != ".." for part in Path(name).parts)
        is_metadata = file.parent.suffix in (".egg-info", ".dist-info") or _is_run_state(file)
        if not is_hidden and not is_metadata and file.is_file():
            names.add(name)
    return names - set(map(name_file, watched.wrote))


def _is_run_state(file: Path) -> bool:
    """Return whether a file is part of a run's own records, which Ripieno reads while it loads the task."""
    for run in map(RunFolder, file.absolute().parents[:3]):
        is_output = file.absolute().is_relative_to(run.results) or file.absolute().is_relative_to(run.checkpoints)
        if not is_output and run.spec.exists() and run.journal.is_dir():
            return True
    return False


def hash_files(names: Iterable[str]) -> list[FileRecord]:
    """Describe files, sorted by name. The smallest are hashed whole, the next are sampled, and the rest have a size."""
    records = [hash_file(name, whole=False, sampled=False) for name in sorted(names)]
    records.sort(key=lambda record: record.size_bytes)
    total_bytes = sampled = 0
    for number, record in enumerate(records):
        total_bytes += record.size_bytes
        whole = total_bytes <= BUDGET_BYTES and number < MAX_WHOLE_FILES
        sampled += not whole
        records[number] = hash_file(record.name, whole=whole, sampled=0 < sampled <= MAX_SAMPLED_FILES)
    return sorted(records, key=lambda record: record.name)


def hash_file(name: str, *, whole: bool, sampled: bool, deadline_s: float = inf) -> FileRecord:
    """Describe a file, with a digest of all its bytes, of evenly spaced blocks, or of neither.

    Args:
        deadline_s: The `monotonic` time at which the digest of all bytes is given up.
    """
    file = Path(name).absolute()
    try:
        if not file.is_file():
            return FileRecord(name, problem=MISSING)
        status = file.stat()
        version = file, status.st_ino, status.st_size, status.st_ctime_ns
        sha256 = (_digests.get(version) or _hash_whole(file, deadline_s)) if whole else ""
        if sha256 and status.st_size > SAMPLED_BYTES:
            _digests[version] = sha256
        return FileRecord(name, status.st_size, sha256, _hash_blocks(file, status.st_size) if sampled else "")
    except OSError:
        return FileRecord(name, problem=MISSING)


def _hash_whole(file: Path, deadline_s: float) -> str:
    digest = hashlib.sha256()
    with file.open("rb") as opened:
        while piece := opened.read(SAMPLED_BYTES):
            if monotonic() > deadline_s:
                return ""
            digest.update(piece)
    return digest.hexdigest()


def _hash_blocks(file: Path, size_bytes: int) -> str:
    digest = hashlib.sha256()
    with file.open("rb") as opened:
        for number in range(BLOCKS):
            opened.seek(max(0, size_bytes - BLOCK_BYTES) * number // (BLOCKS - 1))
            digest.update(opened.read(BLOCK_BYTES))
    return digest.hexdigest()

"""A worker's digests of the data files that it reads, and its comparison of them with those that a run has recorded.

Cost: a process spends at most `TOTAL_S` on either. A large file is then known only by its size and some blocks.
Nothing here imports torch, which an objective's processes may not need.
"""

from __future__ import annotations

import os
import sys
import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, suppress
from pathlib import Path
from tempfile import gettempdir
from threading import RLock
from typing import TYPE_CHECKING, Any, TypeAlias

import msgspec

from ripieno._shared.run_logging.data_files import (
    DIGESTS_FIELD,
    STAMPS_PER_RECORD,
    WatchedFiles,
    data_listeners,
    name_file,
    reading_data,
)
from ripieno._shared.run_logging.scope import Destination, get_run_destination
from ripieno.orchestrator.engine.storage.data_record import (
    CHANGED_FILE,
    MAX_FILES,
    MISSING_FILE,
    REPLACED_FILE,
    FileVersion,
)
from ripieno.orchestrator.engine.storage.run_folder import SHARED_PREFIX, SHM_ROOT
from ripieno.orchestrator.runtime.workers.file_digests import BUDGET_BYTES, SAMPLED_BYTES, hash_file, select_data_files

if TYPE_CHECKING:
    from ripieno.trainers import Context, Tensors
    from ripieno.trainers.operations.operation_interface import Outputs

WHOLE_S, TOTAL_S = 2.5, 4.0
"""The time after which files are only sampled, and after which they are left out."""

FIRST_BLOCKS = 8  # those that load the task and its splits are among them
TICK_NS = 10_000_000  # a file's time of modification may lag behind the clock by this much

FEW_FILES = 100
"""A record of at most this many files is taken to be complete, since sampling them takes a fraction of `TOTAL_S`."""

OTHER_SUFFIXES = frozenset({
    ".py", ".pyc", ".pyi", ".so", ".sh", ".ipynb", ".md", ".log", ".out", ".lock",
    ".yaml", ".yml", ".toml", ".ini", ".cfg", ".conf", ".env", ".pem", ".crt", ".key",
})  # fmt: skip
"""Code, logs, settings and credentials. Data may have any other suffix, or none."""

SYSTEM_FOLDERS = (
    "/proc/", "/sys/", "/etc/", "/run/", "/var/run/", "/usr/lib/", "/usr/share/", f"{sys.prefix}/lib/",
    f"{sys.prefix}/share/",
)  # fmt: skip
SCRATCH_NAMES = (SHARED_PREFIX, "ray/", "torchinductor_")  # other threads open these while a batch is loaded
TOKEN_BYTES = 8192  # a file of up to this size, without a suffix and outside the project, may be a rotating token

Block: TypeAlias = tuple[int, int]
"""The `time_ns` at the start and end of a `reading_data` block."""


class _DigestReporter:
    """Sends each version of a data file to the run that this process works for. Thread-safe."""

    def __init__(self) -> None:
        self._destination: Destination | None = None
        self._seen: dict[str, tuple[int, int] | None] = {}  # size and time of modification; None for the task's own
        self._sent: dict[str, FileVersion] = {}
        self._first_blocks: list[Block] = []
        self._spent_s = 0.0
        self._renew_lock()
        os.register_at_fork(
            after_in_child=self._renew_lock
        )  # another thread may hold it when a loader's process starts

    def _renew_lock(self) -> None:
        self._lock = RLock()

    def __call__(self, watched: WatchedFiles, began_ns: int) -> None:
        block = began_ns, time.time_ns()
        if len(self._first_blocks) < FIRST_BLOCKS:
            self._first_blocks.append(block)
        if not (watched.opened or watched.reported) or (destination := get_run_destination()) is None:
            return
        with self._lock:
            if destination is not self._destination:
                self._destination, self._seen, self._sent, self._spent_s = destination, {}, {}, 0.0
            if self._spent_s < TOTAL_S:
                zero_s = time.monotonic() - self._spent_s
                versions = self._describe_new(watched, block, zero_s)
                self._spent_s = time.monotonic() - zero_s
                self._sent |= {version.name: version for version in versions}
                for start in range(0, len(versions), STAMPS_PER_RECORD):
                    destination({DIGESTS_FIELD: msgspec.to_builtins(versions[start : start + STAMPS_PER_RECORD])}, None)

    def get_sent(self) -> dict[str, FileVersion]:
        """Return the latest version of each file that the present run has got from this process."""
        with self._lock:
            return {**self._sent} if get_run_destination() is self._destination else {}

    def _describe_new(self, watched: WatchedFiles, block: Block, zero_s: float) -> list[FileVersion]:
        new: dict[str, tuple[int, int]] = {}
        for name in select_data_files(watched, _may_be_data):
            if time.monotonic() > zero_s + WHOLE_S and new:
                break
            with suppress(OSError):
                status = Path(name).stat()
                stamp = status.st_size, status.st_mtime_ns
                is_first = name not in self._seen and len(self._seen) < MAX_FILES
                if is_first and _is_made_by_task(status.st_mtime_ns, [block, *self._first_blocks]):
                    self._seen[name] = None
                elif is_first or self._seen.get(name) not in (None, stamp):
                    self._seen[name] = new[name] = stamp
        found = (_read_version(name, new[name][1], new[name][0], zero_s) for name in sorted(new, key=new.__getitem__))
        return [version for version in found if version]


_reporter = _DigestReporter()


def report_data_digests() -> AbstractContextManager[None]:
    """Report the data files of this block, which loads a task or objective, and those that a task reads later."""
    if _reporter not in data_listeners:
        data_listeners.append(_reporter)
    return reading_data()


def compare_data(inputs: Mapping[str, Tensors], params: Mapping[str, Any], context: Context) -> Outputs:
    """Run the operation COMPARE_DATA for a task."""
    from ripieno.trainers import Split

    began_ns, metrics = time.time_ns(), dict[str, float]()
    for split in Split:
        if split in params["splits"]:
            metrics |= context.fingerprint_split(split)
    return {}, metrics | compare_files(params, [(began_ns, time.time_ns())])


def compare_files(params: Mapping[str, Any], blocks: Sequence[Block] = ()) -> dict[str, float]:
    """Return the metrics of COMPARE_DATA about files, apart from those that were written during `blocks`."""
    zero_s, files, present = time.monotonic(), msgspec.convert(params["files"], list[FileVersion]), []
    metrics = {f"{REPLACED_FILE}{number}": 1.0 for number in _find_replaced(files, _reporter.get_sent())}
    for number, recorded in enumerate(files):
        if time.monotonic() > zero_s + WHOLE_S:
            break
        try:
            status = Path(recorded.name).stat()
        except OSError:
            metrics[f"{MISSING_FILE}{number}"] = 1.0
        else:
            if not _is_made_by_task(status.st_mtime_ns, blocks):
                present.append((status.st_mtime_ns == recorded.modified_ns, status.st_size, number, recorded))
    for _, size_bytes, number, recorded in sorted(present):  # first those that look modified, and the small ones
        now = _read_version(recorded.name, 0, size_bytes, zero_s, whole=bool(recorded.sha256))
        if size_bytes != recorded.size_bytes or (now and now.differs_from(recorded)):
            metrics[f"{CHANGED_FILE}{number}"] = 1.0
    return metrics


def _find_replaced(files: Sequence[FileVersion], read: Mapping[str, FileVersion]) -> Iterator[int]:
    """Yield the positions of the recorded files in whose place this process has read others, with other contents."""
    if len(files) > FEW_FILES:
        return
    names = {file.name for file in files}
    new = (version for version in read.values() if version.name not in names and all(map(version.differs_from, files)))
    suffixes = {Path(version.name).suffix for version in new}
    yield from (n for n, file in enumerate(files) if file.name not in read and Path(file.name).suffix in suffixes)


def _may_be_data(file: Path) -> bool:
    if file.suffix.lower() in OTHER_SUFFIXES or (name := name_file(file)).startswith(SYSTEM_FOLDERS):
        return False
    with suppress(OSError):
        if any(name.startswith(f"{root}/{scratch}") for root in (SHM_ROOT, gettempdir()) for scratch in SCRATCH_NAMES):
            return False
        return bool(file.suffix) or not name.startswith(os.sep) or file.stat().st_size > TOKEN_BYTES
    return False


def _is_made_by_task(modified_ns: int, blocks: Iterable[Block]) -> bool:
    """Return True for a file that was written while the data were loaded, as a cache is."""
    return any(began_ns - TICK_NS <= modified_ns <= ended_ns for began_ns, ended_ns in blocks)


def _read_version(
    name: str, modified_ns: int, size_bytes: int, zero_s: float, *, whole: bool = True
) -> FileVersion | None:
    """Hash as much of a file as the time since `zero_s` allows. Return None if it is used up, or the file is gone."""
    if time.monotonic() > zero_s + TOTAL_S:
        return None
    if size_bytes <= SAMPLED_BYTES:
        file = hash_file(name, whole=True, sampled=False)
    else:
        file = hash_file(name, whole=whole and size_bytes <= BUDGET_BYTES, sampled=True, deadline_s=zero_s + WHOLE_S)
    return None if file.problem else FileVersion(name, file.size_bytes, modified_ns, file.sha256, file.sampled_sha256)

"""A worker's digests of the data files that it reads, and its comparison of them with those that a run has recorded.

Cost: a process spends at most `TOTAL_S` on either. A large file is then known only by its size and some blocks.
"""

from __future__ import annotations

import os
import time
from collections.abc import Iterable, Mapping
from contextlib import AbstractContextManager, suppress
from pathlib import Path
from threading import RLock
from typing import TYPE_CHECKING, Any, TypeAlias

import msgspec

from ripieno._shared.run_logging.data_files import (
    DIGESTS_FIELD,
    STAMPS_PER_RECORD,
    WatchedFiles,
    data_listeners,
    reading_data,
)
from ripieno._shared.run_logging.scope import Destination, get_run_destination
from ripieno.orchestrator.engine.storage.data_record import CHANGED_FILE, MAX_FILES, MISSING_FILE, FileVersion
from ripieno.orchestrator.runtime.workers.file_digests import BUDGET_BYTES, SAMPLED_BYTES, hash_file, select_data_files
from ripieno.trainers import Split

if TYPE_CHECKING:
    from ripieno.trainers import Context, Tensors
    from ripieno.trainers.operations.operation_interface import Outputs

WHOLE_S, TOTAL_S = 2.5, 4.0
"""The time after which files are only sampled, and after which they are left out."""

FIRST_BLOCKS = 8  # those that load the task and its splits are among them
TICK_NS = 10_000_000  # a file's time of modification may lag behind the clock by this much

Block: TypeAlias = tuple[int, int]
"""The `time_ns` at the start and end of a `reading_data` block."""


class _DigestReporter:
    """Sends each version of a data file to the run that this process works for. Thread-safe."""

    def __init__(self) -> None:
        self._destination: Destination | None = None
        self._seen: dict[str, tuple[int, int] | None] = {}  # size and time of modification; None for the task's own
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
                self._destination, self._seen, self._spent_s = destination, {}, 0.0
            if self._spent_s < TOTAL_S:
                zero_s = time.monotonic() - self._spent_s
                versions = self._describe_new(watched, block, zero_s)
                self._spent_s = time.monotonic() - zero_s
                for start in range(0, len(versions), STAMPS_PER_RECORD):
                    destination({DIGESTS_FIELD: msgspec.to_builtins(versions[start : start + STAMPS_PER_RECORD])}, None)

    def _describe_new(self, watched: WatchedFiles, block: Block, zero_s: float) -> list[FileVersion]:
        new: dict[str, tuple[int, int]] = {}
        for name in select_data_files(watched):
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
    """Report the data files of this block, which loads a task, and those that the task reads later."""
    if _reporter not in data_listeners:
        data_listeners.append(_reporter)
    return reading_data()


def compare_data(inputs: Mapping[str, Tensors], params: Mapping[str, Any], context: Context) -> Outputs:
    """Run the operation COMPARE_DATA."""
    began_ns, metrics = time.time_ns(), dict[str, float]()
    for split in Split:
        if split in params["splits"]:
            metrics |= context.fingerprint_split(split)
    zero_s, blocks, present = time.monotonic(), [(began_ns, time.time_ns())], []
    for number, recorded in enumerate(msgspec.convert(params["files"], list[FileVersion])):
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
    return {}, metrics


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

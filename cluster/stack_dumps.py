"""Stacks of processes that have registered `faulthandler` for a signal, and the rank among them that hangs."""

from __future__ import annotations

import os
import time
from collections import Counter
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

DUMP_WAIT_S = 0.5  # wait for the dump; a stopped process, or one blocked in the kernel, writes none
PENDING = "a collective is pending"
"""The line that a rank adds to its dump. NCCL's collectives return at once, so a waiting rank's stack shows whichever
line next needs a result from the device."""

WAITING_MARKERS = (
    PENDING,
    "distributed_c10d.py",
    "rank_collectives.py",
    "_distributed_broadcast_coalesced",
    "_engine_run_backward",
)
"""Markers in the `TOP_FRAMES` innermost frames of a rank that waits for others."""

TOP_FRAMES = 12


class RankProcess(NamedTuple):
    """A rank's process ID and stack dump file."""

    pid: int
    stacks: Path


class StackSample(NamedTuple):
    """The main thread's frames, innermost first, and whether they were the same `DUMP_WAIT_S` earlier."""

    frames: tuple[str, ...]
    is_unchanged: bool = True
    is_stopped: bool = False

    @property
    def is_waiting(self) -> bool:
        """True if the process waits for other ranks."""
        return any(mark in frame for frame in self.frames[:TOP_FRAMES] for mark in WAITING_MARKERS)

    def describe(self) -> str:
        if self.is_stopped:
            return "the process is stopped"
        if not self.frames:
            return "the process does not answer"
        return f"it is in {self.frames[0]}"


class ProcessStack(NamedTuple):
    """A process of a command.

    Attributes:
        rank: Its rank, or "" if it is a launcher or a helper, such as a data loader's worker.
        sample: None if it cannot be asked for its stack.
    """

    host: str
    pid: int
    program: str
    rank: str
    sample: StackSample | None


def sample_stacks(processes: Sequence[RankProcess], signal_number: int) -> list[StackSample]:
    """Dump each process's stack twice. Cost: twice `DUMP_WAIT_S`."""
    earlier = _dump_stacks(processes, signal_number)
    later = _dump_stacks(processes, signal_number)
    return [
        StackSample(tuple(frames), frames == before, _is_stopped(process.pid))
        for process, before, frames in zip(processes, earlier, later, strict=True)
    ]


def find_hung_rank(samples: Sequence[StackSample]) -> tuple[int, str] | None:
    """Return the index and location of the first rank that is stuck outside a collective, or None.

    Source: in each of four observed gloo hangs, all ranks but the hung one were in a collective.
    """
    for number, sample in enumerate(samples):
        if sample.is_stopped:
            return number, sample.describe()
        if sample.frames and sample.is_unchanged and not sample.is_waiting:
            return number, f"it is stuck in {sample.frames[0]}"
    return None


def find_differing_rank(samples: Sequence[StackSample]) -> int | None:
    """Return the index of a rank that differs from the majority or, without one, that the others wait for.

    The majority decides first, because under NCCL the stack of a waiting rank need not show a collective.
    """
    # Each node may have its own copy of the code, so folders are ignored.
    stacks = [tuple(frame.rpartition("/")[2] for frame in sample.frames) for sample in samples]
    common, count = Counter(stacks).most_common(1)[0]
    if 2 * count > len(samples):
        suspects = [number for number, stack in enumerate(stacks) if stack != common]
    elif any(sample.is_waiting for sample in samples):
        suspects = [number for number, sample in enumerate(samples) if not sample.is_waiting]
    else:
        suspects = [number for number, stack in enumerate(stacks) if not stack]
    if hung := find_hung_rank([samples[number] for number in suspects]):
        return suspects[hung[0]]
    return next(iter(suspects), None)


def _dump_stacks(processes: Sequence[RankProcess], signal_number: int) -> list[list[str]]:
    """Dump and return the main thread's stack of each process."""
    for process in processes:
        with suppress(ProcessLookupError, PermissionError):
            os.kill(process.pid, signal_number)
    time.sleep(DUMP_WAIT_S)
    return [_read_frames(process.stacks) for process in processes]


def _is_stopped(pid: int) -> bool:
    with suppress(OSError):
        return "\nState:\tT" in Path(f"/proc/{pid}/status").read_text()
    return False


def _read_frames(stacks: Path) -> list[str]:
    """Return the frames of the latest dump, innermost first, as `file, line N in function`, after any `PENDING`."""
    try:
        last = stacks.read_text(errors="replace").rpartition("most recent call first")[2]
    except OSError:
        return []
    frames = [line.strip().removeprefix("File ") for line in last.splitlines() if line.startswith("  File ")]
    return [PENDING, *frames] if PENDING in last else frames

"""Finding, measuring and signalling the processes of a member."""

from __future__ import annotations

import os
import re
import time
from collections.abc import Collection, Iterable
from contextlib import suppress
from itertools import starmap
from pathlib import Path
from threading import Lock, Thread
from typing import NamedTuple

import psutil

from ripieno.cluster.node_memory.process_tags import SUPERVISOR_BIT, is_tag, read_tag

EXACT_BYTES = 2 * 10**9
"""Processes that map no more than this together have their PSS read at once."""

READING_SHARE = 0.02
"""The part of the time for which a larger process's PSS is read, which stalls it."""

STALE_S = 300.0


def list_tagged(tag: int) -> set[int]:
    return {pid for pid in psutil.pids() if read_tag(pid) & ~SUPERVISOR_BIT == tag}


def list_all_tagged() -> set[int]:
    """Return the processes of all runs on this machine."""
    return {pid for pid in psutil.pids() if is_tag(read_tag(pid))}


def list_processes(tag: int, main: int) -> set[int]:
    """Return a member's processes. In a sandbox that refuses tags, only the main one's descendants are found."""
    return list_tagged(tag) or list_tree(main)


def list_tree(root: int) -> set[int]:
    try:
        return {root, *(child.pid for child in psutil.Process(root).children(recursive=True))}
    except psutil.Error:
        return set()


def list_commands(tag: int) -> dict[int, set[int]]:
    """Return the processes of each of a member's supervised commands, by its supervisor."""
    return {pid: list_tree(pid) for pid in psutil.pids() if read_tag(pid) == tag | SUPERVISOR_BIT}


def drop_reapers(pids: set[int], tag: int) -> set[int]:
    """Leave out both processes of each supervisor. They exit by themselves, and would leave zombies if killed."""
    reapers = set[int]()
    for pid in pids:
        if read_tag(pid) == tag | SUPERVISOR_BIT:
            with suppress(psutil.Error):
                reapers |= {pid, *(child.pid for child in psutil.Process(pid).children())}
    return pids - reapers


def measure_bytes(pids: Iterable[int]) -> int:
    """Return the memory of processes, without the page cache. A shared page is divided among its users (PSS).

    Reading PSS takes 30 ms per GB. Large processes are therefore measured by their counters, less what they shared when
    another thread last read their PSS. Until then, a process is taken to share all that its parent has.
    """
    counters = {pid: _read_counters(pid) for pid in pids}
    if sum(each.resident_bytes for each in counters.values()) <= EXACT_BYTES:
        return sum(map(_measure_process, counters))
    known = _shared_pages.look_up(counters)

    def estimate(pid: int, own: _Counters) -> int:
        parent = counters.get(own.parent)
        return max(0, own.resident_bytes - known.get(pid, parent.resident_bytes if parent else 0))

    return sum(starmap(estimate, counters.items()))


class _Counters(NamedTuple):
    parent: int
    resident_bytes: int


def _read_counters(pid: int) -> _Counters:
    """Return zeros for a process that has ended, and no bytes on a kernel without these counters."""
    try:
        found = dict(re.findall(rb"^(PPid|RssAnon|RssShmem):\s+(\d+)", Path(f"/proc/{pid}/status").read_bytes(), re.M))
    except OSError:
        found = {}
    return _Counters(int(found.pop(b"PPid", 0)), 1024 * sum(map(int, found.values())))


class _SharedPages:
    """The bytes by which each process's counters exceed its PSS, which one thread at a time reads."""

    def __init__(self) -> None:
        self._known: dict[int, tuple[int, float]] = {}  # by process ID: the bytes, and the time of the next reading
        self._reading = Lock()

    def look_up(self, pids: Collection[int]) -> dict[int, int]:
        """Return what is known, and have the rest read."""
        known, now_s = self._known, time.monotonic()
        due = [pid for pid in pids if pid not in known or known[pid][1] <= now_s]
        if due and self._reading.acquire(blocking=False):
            Thread(target=self._read, args=(due,), name="shared pages", daemon=True).start()
        return {pid: known[pid][0] for pid in pids if pid in known and now_s < known[pid][1] + STALE_S}

    def _read(self, pids: Iterable[int]) -> None:
        try:
            self._known = {pid: entry for pid, entry in self._known.items() if psutil.pid_exists(pid)}
            for pid in pids:
                began_s, resident_bytes = time.monotonic(), _read_counters(pid).resident_bytes
                shared_bytes = max(0, resident_bytes - _measure_process(pid))
                due_s = began_s + (time.monotonic() - began_s) / READING_SHARE
                self._known = {**self._known, pid: (shared_bytes, due_s)}
        finally:
            self._reading.release()


_shared_pages = _SharedPages()


def _measure_process(pid: int) -> int:
    for name in ("smaps_rollup", "smaps"):  # old kernels and gVisor lack the first
        with suppress(OSError):
            found = re.findall(rb"^Pss(_File)?: +(\d+)", Path(f"/proc/{pid}/{name}").read_bytes(), re.MULTILINE)
            return 1024 * sum(-int(kilobytes) if is_file else int(kilobytes) for is_file, kilobytes in found)
    return 0


def send_signal(pids: Iterable[int], number: int) -> None:
    for pid in pids:
        with suppress(OSError):
            os.kill(pid, number)


def is_running(pid: int) -> bool:
    """Return whether a process still holds memory. Its first thread is a zombie while its last one frees that."""
    try:
        process = psutil.Process(pid)
        return process.status() != psutil.STATUS_ZOMBIE or process.num_threads() > 1
    except psutil.Error:
        return False

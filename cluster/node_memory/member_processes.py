"""Finding, measuring and signalling the processes of a member."""

from __future__ import annotations

import os
import re
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

import psutil

from ripieno.cluster.node_memory.process_tags import SUPERVISOR_BIT, is_tag, read_tag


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
    """Return the memory of processes, without the page cache. A shared page is divided among its users (PSS)."""
    return sum(map(_measure_process, pids))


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

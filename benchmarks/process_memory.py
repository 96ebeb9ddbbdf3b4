"""The memory of a group of processes, in which each page counts once.

PSS would charge a part of each library to unrelated processes that map it too, so mapped files are counted by page.
"""

from __future__ import annotations

import os
import re
from collections import defaultdict
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path

import numpy
import psutil

PAGE_BYTES = os.sysconf("SC_PAGE_SIZE")


def read_anonymous_bytes(pid: int) -> int:
    """Return a process's share of the pages that belong to no file, or 0 if it has exited."""
    try:
        found = re.search(r"Pss_Anon: +(\d+)", Path(f"/proc/{pid}/smaps_rollup").read_text())
    except FileNotFoundError, ProcessLookupError:
        return 0
    return 1024 * int(found[1]) if found else 0


def measure_mapped_bytes(processes: Sequence[psutil.Process], is_counted: Callable[[str], bool]) -> int:
    """Return the bytes of files that any of the processes has resident. `is_counted` gets a line of /proc/PID/maps."""
    pages = defaultdict[str, list[numpy.typing.NDArray[numpy.int64]]](list)
    for process in processes:
        with suppress(OSError), Path(f"/proc/{process.pid}/pagemap").open("rb", buffering=0) as pagemap:
            for line in Path(f"/proc/{process.pid}/maps").read_text().splitlines():
                addresses, _, offset, _, inode, *_ = line.split()
                if inode != "0" and is_counted(line):
                    start, end = (int(address, 16) // PAGE_BYTES for address in addresses.split("-"))
                    flags = numpy.frombuffer(os.pread(pagemap.fileno(), 8 * (end - start), 8 * start), numpy.uint64)
                    resident = numpy.flatnonzero(flags >> 61 == 0b101)  # present, and not a private copy
                    pages[inode].append(resident + int(offset, 16) // PAGE_BYTES)
    return PAGE_BYTES * sum(len(numpy.unique(numpy.concatenate(parts))) for parts in pages.values())

"""The memory of a command and of every process that it starts, daemons included. Each page counts once.

PSS would charge a part of each library to unrelated processes that map it too, so mapped files are counted by page.
"""

from __future__ import annotations

import ctypes
import os
import re
import subprocess
import time
from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from pathlib import Path

import numpy
import psutil

INTERVAL_S = 0.2
PR_SET_CHILD_SUBREAPER = 36
PAGE_BYTES = os.sysconf("SC_PAGE_SIZE")
FILES, SHARED = "libraries and mapped files", "shared memory"
ROLES = {"forkserver": "fork server", "raylet": "Ray", "gcs_server": "Ray", "ray::": "Ray", "ray_worker_setup": "Ray"}


def sample_memory(command: Sequence[str], environment: Mapping[str, str], shared: Path) -> Iterator[Counter[str]]:
    """Run a command, and yield its bytes by part until it exits. `shared` is its folder in shared memory."""
    ctypes.CDLL(None).prctl(PR_SET_CHILD_SUBREAPER, 1)  # daemons remain descendants of this process
    earlier, files_bytes, peak = set(psutil.Process().children(recursive=True)), 0, 0
    with subprocess.Popen(command, env=environment, stdout=subprocess.DEVNULL) as main:
        while main.poll() is None:
            processes = [one for one in psutil.Process().children(recursive=True) if one not in earlier]
            parts = Counter({SHARED: _measure_folders(shared)})
            for process in processes:
                with suppress(OSError, psutil.Error, TypeError):  # it has exited
                    parts["main process" if process.pid == main.pid else _name(process)] += _read_anonymous(process.pid)
            if parts.total() > 0.97 * peak:
                peak, files_bytes = max(peak, parts.total()), _measure_files(processes, shared)
            yield parts + Counter({FILES: files_bytes})
            time.sleep(INTERVAL_S)
    if main.returncode:
        raise subprocess.CalledProcessError(main.returncode, command)


def _name(process: psutil.Process) -> str:
    name = process.name()
    if name.startswith(("worker", "aggregator", "mlflow", "dry-run")):
        return re.sub(r"-\d+$", "", name)
    command = " ".join(process.cmdline())
    return next((role for word, role in ROLES.items() if word in command), "other")


def _read_anonymous(pid: int) -> int:
    found: re.Match[str] = re.search(r"Pss_Anon: +(\d+)", Path(f"/proc/{pid}/smaps_rollup").read_text())  # type: ignore[assignment]
    return 1024 * int(found[1])


def _measure_folders(shared: Path) -> int:
    blocks = {}
    with suppress(OSError):
        for file in shared.parent.glob(f"{shared.name}*/**/*"):
            with suppress(OSError):
                blocks[file.stat().st_ino] = file.stat().st_blocks
    return 512 * sum(blocks.values())


def _measure_files(processes: Sequence[psutil.Process], shared: Path) -> int:
    """Return the bytes of files that any of the processes has resident, except the files that are in `shared`."""
    pages = defaultdict[str, list[numpy.typing.NDArray[numpy.int64]]](list)
    for process in processes:
        with suppress(OSError), Path(f"/proc/{process.pid}/pagemap").open("rb", buffering=0) as pagemap:
            for line in Path(f"/proc/{process.pid}/maps").read_text().splitlines():
                addresses, _, offset, _, inode, *_ = line.split()
                if inode != "0" and (shared.name not in line or line.endswith("(deleted)")):
                    start, end = (int(address, 16) // PAGE_BYTES for address in addresses.split("-"))
                    flags = numpy.frombuffer(os.pread(pagemap.fileno(), 8 * (end - start), 8 * start), numpy.uint64)
                    resident = numpy.flatnonzero(flags >> 61 == 0b101)  # present, and not a private copy
                    pages[inode].append(resident + int(offset, 16) // PAGE_BYTES)
    return PAGE_BYTES * sum(len(numpy.unique(numpy.concatenate(parts))) for parts in pages.values())

"""The memory of a command and of every process that it starts, daemons included. Each page counts once."""

from __future__ import annotations

import ctypes
import re
import subprocess
import time
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from pathlib import Path

import psutil

from benchmarks.process_memory import measure_mapped_bytes, read_anonymous_bytes

INTERVAL_S = 0.2
PR_SET_CHILD_SUBREAPER = 36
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
                with suppress(OSError, psutil.Error):  # it has exited
                    name = "main process" if process.pid == main.pid else _name(process)
                    parts[name] += read_anonymous_bytes(process.pid)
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


def _measure_folders(shared: Path) -> int:
    blocks = {}
    with suppress(OSError):
        for file in shared.parent.glob(f"{shared.name}*/**/*"):
            with suppress(OSError):
                blocks[file.stat().st_ino] = file.stat().st_blocks
    return 512 * sum(blocks.values())


def _measure_files(processes: Sequence[psutil.Process], shared: Path) -> int:
    """Return the bytes of files that any of the processes has resident, except the files that are in `shared`."""
    return measure_mapped_bytes(processes, lambda line: shared.name not in line or line.endswith("(deleted)"))

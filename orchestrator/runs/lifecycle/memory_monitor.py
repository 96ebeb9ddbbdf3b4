"""The peak memory of all processes of a run on the engine's host, including shared memory."""

from __future__ import annotations

import os
import re
from collections.abc import Collection
from contextlib import suppress
from pathlib import Path
from threading import Event, Thread
from time import monotonic, thread_time

import psutil

from ripieno.orchestrator.engine.storage.run_folder import SHARED_PREFIX

ENGINE, WRITER = b"ripieno engine\n", b"mlflow writer\n"  # the names of a submitted run's processes
INTERVAL_S = 0.5
CPU_SHARE = 0.01  # fraction of a core spent sampling processes; shared memory is cheap and is sampled more often


class MemoryMonitor:
    """A context that samples the memory of this process, its descendants, a fork server and its children.

    Pages that several processes share count once (PSS).

    Args:
        fork_server: The fork server's name. With None, nothing is measured.
        shared: The run's shared memory folder.
    """

    def __init__(self, fork_server: str | None, shared: Path) -> None:
        self.peak_bytes = 0
        self._fork_server, self._shared, self._stopped = fork_server, shared, Event()
        self._runs = 1  # that use the fork server; they share `CPU_SHARE`

    def __enter__(self) -> MemoryMonitor:
        if self._fork_server is not None:
            Thread(target=self._watch, name="memory monitor", daemon=True).start()
        return self

    def __exit__(self, *_: object) -> None:
        self._stopped.set()

    def measure(self) -> int:
        """Return the bytes in use now."""
        return self._measure_processes() + self._measure_shared()

    def _watch(self) -> None:
        processes_bytes, due_s = 0, 0.0
        while True:
            if monotonic() >= due_s:
                start_s = thread_time()
                processes_bytes = self._measure_processes()
                due_s = monotonic() + (thread_time() - start_s) / CPU_SHARE * self._runs
            self.peak_bytes = max(self.peak_bytes, processes_bytes + self._measure_shared())
            if self._stopped.wait(INTERVAL_S):
                return

    def _measure_processes(self) -> int:
        pids = {os.getpid(), *(child.pid for child in psutil.Process().children(recursive=True)), *self._find_forked()}
        return sum(map(_read_private_bytes, pids))

    def _find_forked(self) -> Collection[int]:
        """Return the fork server's processes. If other runs use it too, only those that map this run's values."""
        marker, folders = f"{self._fork_server}\0".encode(), re.compile(rf"/{SHARED_PREFIX}[^/\n]*".encode())
        names = {pid: _read(pid, "comm") for pid in psutil.pids() if marker in _read(pid, "cmdline")}
        self._runs = 1 + sum(name == ENGINE for pid, name in names.items() if pid != os.getpid())
        pids = [pid for pid, name in names.items() if self._runs == 1 or name not in (ENGINE, WRITER)]
        mapped = {pid: set(folders.findall(_read(pid, "maps"))) for pid in pids}
        folder_name = f"/{self._shared.name}".encode()
        forked = [pid for pid, names in mapped.items() if any(name.startswith(folder_name) for name in names)]
        is_shared = self._runs > 1 or any(names and pid not in forked for pid, names in mapped.items())
        return forked if is_shared else mapped.keys()

    def _measure_shared(self) -> int:
        blocks = {}
        for root in self._shared.parent.glob(f"{self._shared.name}*"):
            for folder, _, names in os.walk(root):
                for name in names:
                    with suppress(OSError):  # removed meanwhile
                        found = Path(folder, name).stat()
                        blocks[found.st_ino] = found.st_blocks
        return 512 * sum(blocks.values())


def _read_private_bytes(pid: int) -> int:
    """Return a process's proportional set size without shared memory, or 0 if the process has exited."""
    kilobytes = dict(re.findall(rb"^(Pss|Pss_Shmem): +(\d+)", _read(pid, "smaps_rollup"), re.MULTILINE))
    return 1024 * (int(kilobytes.get(b"Pss", 0)) - int(kilobytes.get(b"Pss_Shmem", 0)))


def _read(pid: int, name: str) -> bytes:
    try:
        return Path(f"/proc/{pid}/{name}").read_bytes()
    except OSError:
        return b""

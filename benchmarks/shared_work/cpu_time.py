"""`python -m benchmarks.shared_work.cpu_time FILE COMMAND…` writes the CPU seconds of a command and all it starts.

It waits for daemons too, which become its children, and exits with the command's code. The kernel adds a process's
time to that of the parent that waits for it. A parent that ignores SIGCHLD, as Ray's raylet does, loses that time, so
its children are polled.
"""

from __future__ import annotations

import os
import re
import signal
import sys
import time
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import psutil

from ripieno.cluster.subprocess_reaper import become_subreaper

POLL_S = 0.2


def measure_cpu_time(command: list[str]) -> tuple[int, float]:
    """Return the exit code and the CPU seconds. This process must have no other children."""
    become_subreaper()
    main, code, waited_s = os.posix_spawnp(command[0], command, os.environ), 0, 0.0
    polled_s: dict[int, float] = {}
    with suppress(ChildProcessError):  # none is left
        while True:
            pid, status, usage = os.wait4(-1, os.WNOHANG)
            if pid:
                waited_s += usage.ru_utime + usage.ru_stime
                polled_s.pop(pid, None)
                code = os.waitstatus_to_exitcode(status) if pid == main else code
            else:
                polled_s.update(_poll_ignored_children())
                time.sleep(POLL_S)
    return code, waited_s + sum(polled_s.values())


def _poll_ignored_children() -> Iterator[tuple[int, float]]:
    for process in psutil.Process().children(recursive=True):
        with suppress(OSError, psutil.Error):  # it has exited
            (ignored,) = re.findall(rb"SigIgn:\s*(\w+)", Path(f"/proc/{process.ppid()}/status").read_bytes())
            if int(ignored, 16) >> (signal.SIGCHLD - 1) & 1:
                yield process.pid, sum(process.cpu_times()[:4])  # its own, and that of the children it waited for


if __name__ == "__main__":
    exit_code, cpu_s = measure_cpu_time(sys.argv[2:])
    Path(sys.argv[1]).write_text(str(cpu_s), encoding="utf-8")
    sys.exit(exit_code)

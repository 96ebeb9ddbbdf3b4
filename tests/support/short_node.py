"""A container that is almost out of memory, as mocked cgroup files. Leaks are real but small."""

import os
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from threading import Event, Thread

import psutil

MB = 10**6
TOTAL_BYTES = 4000 * MB
RAY_KILLS_AT_BYTES = 3800 * MB
LEAK_BYTES = 500 * MB
BASE_BYTES = RAY_KILLS_AT_BYTES - LEAK_BYTES - 50 * MB  # so that no test races with Ray
LEAKS_VARIABLE = "SHORT_NODE_LEAKS"


def write_usage(group: Path, used_bytes: int) -> None:
    (group / "next").write_text(f"{used_bytes}\n")
    (group / "next").replace(group / "memory.current")


def create_group(group: Path) -> None:
    (group / "memory.max").write_text(f"{TOTAL_BYTES}\n")
    (group / "memory.stat").write_text("inactive_file 0\nactive_file 0\n")
    write_usage(group, 0)


def leak() -> None:
    """Take memory, have it counted, and wait to be killed."""
    kept = b"x" * LEAK_BYTES
    Path(os.environ[LEAKS_VARIABLE], str(os.getpid())).touch()
    while kept:
        time.sleep(1)


def list_leaks() -> list[int]:
    return [int(file.name) for file in Path(os.environ[LEAKS_VARIABLE]).iterdir()]


def is_alive(pid: int) -> bool:
    with suppress(psutil.NoSuchProcess):
        return psutil.Process(pid).status() != psutil.STATUS_ZOMBIE
    return False


@contextmanager
def count_leaks(group: Path) -> Iterator[None]:
    """Make the group short of memory while a process that has called `leak` lives."""

    def follow() -> None:
        while not stopped.wait(0.02):
            write_usage(group, BASE_BYTES + LEAK_BYTES if any(map(is_alive, list_leaks())) else 0)

    stopped = Event()
    thread = Thread(target=follow)
    thread.start()
    try:
        yield
    finally:
        stopped.set()
        thread.join()

"""Running of a command whose workers are killed on a schedule that starts at the first gradient."""

from __future__ import annotations

import os
import signal
import subprocess
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path

import psutil

from benchmarks.goodput.gradient_accounting import Kill

START_S = 240.0  # time limit for the first gradient
STOP_S = 15.0
LOG = "log.txt"


class NoFirstGradient(Exception):
    """A system did not reach its first gradient. `tail` is the end of its output."""

    def __init__(self, tail: str) -> None:
        super().__init__(tail)
        self.tail = tail

    def __str__(self) -> str:
        return f"no worker computed anything within {START_S:g} s: {self.tail}"


def run_with_kills(
    command: Sequence[str], environment: Mapping[str, str], folder: Path, kills: Sequence[Kill], window_s: float
) -> tuple[float, Sequence[float]]:
    """Run the command for `window_s` after its first gradient, then end all its processes.

    Workers write their ids to folder/pids when they start computing. Each kill sends SIGKILL to a live one.

    Returns:
        The seconds until the first gradient, and the time.time() of each kill that hit a live worker.
    Raises:
        NoFirstGradient: No worker started computing.
    """
    started_s = time.monotonic()
    with (folder / LOG).open("w") as log:
        process = subprocess.Popen(
            command, env=dict(environment), stdout=log, stderr=subprocess.STDOUT, start_new_session=True
        )
        try:
            first_s = _wait_for_first_gradient(process, folder, started_s + START_S)
            kills_s = [at for kill in kills if (at := _kill(kill, first_s, folder)) is not None]
            time.sleep(max(0.0, first_s + window_s - time.monotonic()))
        finally:
            _end(process)
    return first_s - started_s, kills_s


def _wait_for_first_gradient(process: subprocess.Popen[bytes], folder: Path, last_s: float) -> float:
    while not _list_workers(folder):
        if process.poll() is not None or time.monotonic() > last_s:
            raise NoFirstGradient((folder / LOG).read_text(errors="replace")[-500:])
        time.sleep(0.02)
    return time.monotonic()


def _kill(kill: Kill, first_s: float, folder: Path) -> float | None:
    time.sleep(max(0.0, first_s + kill.at_s - time.monotonic()))
    alive = _list_workers(folder)
    if not alive:
        return None
    with suppress(ProcessLookupError):
        os.kill(alive[int(kill.victim * len(alive))], signal.SIGKILL)
    return time.time()


def _list_workers(folder: Path) -> list[int]:
    """List the live workers, oldest first."""
    with suppress(FileNotFoundError):
        files = sorted((folder / "pids").iterdir(), key=lambda file: file.stat().st_mtime)
        return [int(file.name) for file in files if _is_running(int(file.name))]
    return []


def _is_running(pid: int) -> bool:
    with suppress(psutil.NoSuchProcess):
        return psutil.Process(pid).status() != psutil.STATUS_ZOMBIE
    return False


def _end(process: subprocess.Popen[bytes]) -> None:
    with suppress(psutil.NoSuchProcess):
        family = [*psutil.Process(process.pid).children(recursive=True)]
        process.send_signal(signal.SIGINT)
        with suppress(subprocess.TimeoutExpired):
            process.wait(STOP_S)
        for member in family:
            with suppress(psutil.NoSuchProcess):
                member.kill()
    process.kill()
    process.wait()

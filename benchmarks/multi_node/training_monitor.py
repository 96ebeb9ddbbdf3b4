"""A training on the testbed, by any system: its committed steps and the links' byte counters at each."""

from __future__ import annotations

import subprocess
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

import psutil

from benchmarks.multi_node.model_and_data import SLOWDOWN
from benchmarks.testbed import Host, Hosts, Traffic

POLL_S = 0.01
FRESH_S = 0.1  # a step this recent can open a window
PATIENCE_S = 180.0


class TrainingStalled(RuntimeError):
    """An awaited event did not happen. `ended` is true if the training exited."""

    def __init__(self, message: str, *, ended: bool) -> None:
        super().__init__(message)
        self.ended = ended


class Step(NamedTuple):
    """A committed step.

    Attributes:
        time_s: Time on the monotonic clock, which all hosts share.
        gradients: Number of gradients averaged.
        workers: Number of workers connected.
        traffic: Each host's counters, read up to POLL_S after it was logged. The steps of a lease share them.
    """

    time_s: float
    gradients: int
    workers: int
    traffic: Sequence[Traffic]


class Training:
    """Follows a training through its step log.

    Args:
        hosts: Where it runs.
        folder: Has the files `steps` and `log`.
        leader: The command that writes the step log: the engine, or rank 0.
    """

    def __init__(self, hosts: Hosts, folder: Path, leader: subprocess.Popen[bytes]) -> None:
        self.hosts, self.folder, self.leader = hosts, folder, leader
        self.steps: list[Step] = []

    def wait_until(self, condition: Callable[[], bool], what: str, timeout_s: float = PATIENCE_S) -> None:
        """Record steps until the condition holds.

        Raises:
            TrainingStalled: The time ran out, or the training exited first.
        """
        deadline_s = time.monotonic() + timeout_s
        while True:
            ended = self.leader.poll() is not None
            self._read_steps()
            if condition():
                return
            if ended or time.monotonic() > deadline_s:
                reason = f"exited with status {self.leader.returncode}" if ended else f"took over {timeout_s:g} s"
                output = (self.folder / "log").read_text()[-4000:]
                raise TrainingStalled(f"Waiting for {what}: the training {reason}. Its output:\n{output}", ended=ended)
            time.sleep(POLL_S)

    def record_steps(self, count: int) -> Sequence[Step]:
        """Wait for further steps that bound at least `count` intervals and end with a lease, and return them."""
        self._read_steps()
        known = len(self.steps)
        if not self.steps or self.steps[-1].time_s < time.monotonic() - FRESH_S:
            self.wait_until(lambda: len(self.steps) > known, "a step")
        first = len(self.steps) - 1
        self.wait_until(lambda: len(self.steps) > first + count, f"{count} steps")
        return self.steps[first:]

    def wait_for_workers(self, count: int) -> None:
        """Wait for a step during which exactly `count` workers are connected."""
        self._read_steps()
        first = len(self.steps)
        self.wait_until(lambda: len(self.steps) > first and self.steps[-1].workers == count, f"{count} workers")

    def find_processes(self, prefix: str) -> list[tuple[Host, psutil.Process]]:
        """Return the processes whose name starts with `prefix` ("worker-", "aggregator-"), in host order."""
        found = []
        for host in self.hosts:
            for process in host.list_processes():
                with suppress(psutil.NoSuchProcess):
                    if process.name().startswith(prefix):
                        found.append((host, process))
        return found

    def choose_victim(self) -> Host:
        """Return the last host with a worker and no aggregator, which is never a baseline's rank 0."""
        spared = [host for host, _ in self.find_processes("aggregator-")]
        return [host for host, _ in self.find_processes("worker-") if host not in spared][-1]

    def _read_steps(self) -> None:
        lines = (self.folder / "steps").read_text().split("\n")[len(self.steps) : -1]
        traffic = [host.read_traffic() for host in self.hosts] if lines else []
        for time_s, gradients, workers in map(str.split, lines):
            self.steps.append(Step(float(time_s), int(gradients), int(workers), traffic))


def slow_down(host: Host, factor: float) -> None:
    """Make the model's compute take `factor` times as long on this host, from its next forward pass on."""
    host.locate(host.environment["TMPDIR"]).joinpath(SLOWDOWN).write_text(str(factor))


def read_peak_memory(process: psutil.Process) -> int:
    """Return the largest resident set that a process has had, in bytes; 0 once it has exited."""
    with suppress(OSError, IndexError):
        return int(Path(f"/proc/{process.pid}/status").read_text().split("VmHWM:")[1].split()[0]) * 1024
    return 0

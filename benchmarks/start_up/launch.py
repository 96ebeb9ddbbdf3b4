"""Launching and timing of the two systems."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

import yaml

from benchmarks.goodput.ray_train_environment import ensure_ray_train_python
from benchmarks.start_up import model_and_data
from benchmarks.start_up.running_cluster import Cluster
from ripieno.orchestrator.runs.client.controller_client import Client
from ripieno.orchestrator.runs.client.errors import Refused

ROOT = Path(__file__).parents[2]
LOG = "log.txt"
USERS = ("model_and_data.py", "ripieno_task.py")
WITHIN_S = 300.0


class Timing(NamedTuple):
    """Seconds since process start."""

    first_s: float
    whole_s: float


class SystemFailed(Exception):
    """A system failed or timed out. `tail` is the end of its output."""

    def __init__(self, tail: str) -> None:
        super().__init__(tail)
        self.tail = tail

    def __str__(self) -> str:
        return f"the run did not succeed within {WITHIN_S:g} s: {self.tail}"


def time_run(folder: Path, *, tracked: bool) -> Timing:
    """Time `ripieno run`. The first round ends when its metrics are printed."""
    command = [sys.executable, "-m", "ripieno", "run", str(_write_spec(folder, tracked)), "--json"]
    started_s = time.time()
    firsts = [logged_s for logged_s, event in _record_events(command, folder) if event == "recorded"]
    return Timing(firsts[0] - started_s, time.time() - started_s)


def time_submit(folder: Path, cluster: Cluster) -> Timing:
    """Time `ripieno submit`. The first round ends when a heartbeat reports it, twice per second."""
    spec = _write_spec(folder, tracked=False, state=cluster.state)
    command = [sys.executable, "-m", "ripieno", "submit", str(spec), "--name", folder.name]
    client, first_s = Client(cluster.state), 0.0
    started_s = time.time()
    process = subprocess.Popen(command, env=_environment(), cwd=folder, stdout=subprocess.DEVNULL)
    while process.poll() is None:
        with suppress(Refused):  # not yet submitted
            first_s = first_s or (time.time() - started_s if client.run(folder.name).done else 0.0)
        time.sleep(0.05)
    if process.returncode or not first_s:
        raise SystemFailed(client.read(folder.name)[0][-500:].decode(errors="replace"))
    return Timing(first_s, time.time() - started_s)


def _write_spec(folder: Path, tracked: bool, state: Path | None = None) -> Path:
    """Write the spec and the task into a project folder."""
    spec = {
        "task": "ripieno_task:Problem",
        "train": {
            "workers": model_and_data.WORKERS,
            "batch_size": model_and_data.BATCH,
            "quorum": "full",
            "optimizer": {"name": "sgd", "lr": model_and_data.LEARNING_RATE},
            "epochs": 1,
        },
        "state": str(state or folder / "runs"),
        "tracking": {"enabled": tracked},
    }
    for file in USERS:
        shutil.copy(Path(__file__).with_name(file), folder)
    (folder / "spec.yaml").write_text(yaml.safe_dump(spec))
    return folder / "spec.yaml"


def time_ray_train(folder: Path, cluster: Cluster | None = None) -> Timing:
    """Time Ray Train's TorchTrainer. The first round ends with rank 0's first step."""
    python = str(ensure_ray_train_python()) if cluster is None else sys.executable
    command = [python, str(Path(__file__).with_name("ray_train_baseline.py")), str(folder)]
    started_s = time.time()
    list(_record_events(command, folder, {} if cluster is None else cluster.environment))
    return Timing(float((folder / "first").read_text()) - started_s, time.time() - started_s)


def _environment() -> dict[str, str]:
    inherited = {name: value for name, value in os.environ.items() if name not in ("RAY_ADDRESS", "PYTHONPATH")}
    return {**inherited, "PYTHONPATH": str(ROOT), "OMP_NUM_THREADS": "1"}


def _record_events(command: Sequence[str], folder: Path, env: Mapping[str, str] = {}) -> Sequence[tuple[float, str]]:
    """Run a command with the extra environment variables `env`, and return (time, event) pairs. Raises NeverDone."""
    environment, events = {**_environment(), **env}, list[tuple[float, str]]()
    with (folder / LOG).open("w") as log:
        process = subprocess.Popen(command, env=environment, cwd=folder, stdout=subprocess.PIPE, stderr=log, text=True)
        assert process.stdout is not None
        for line in process.stdout:
            logged_s = time.time()
            log.write(line)
            if line.startswith("{"):
                events.append((logged_s, str(json.loads(line).get("event"))))
        try:
            status = process.wait(WITHIN_S)
        except subprocess.TimeoutExpired:
            process.kill()
            status = process.wait()
    if status:
        raise SystemFailed((folder / LOG).read_text(errors="replace")[-500:])
    return events

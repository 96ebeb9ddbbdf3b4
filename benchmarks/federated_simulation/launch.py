"""Launching of each system, and timing of its rounds."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

import yaml

from benchmarks.baseline_environments import ensure_environment
from benchmarks.federated_simulation import model_and_data

HERE = Path(__file__).parent
ROOT = HERE.parents[1]
WITHIN_S = 1200.0
PFL, FLOWER = ("pfl==0.6.0", "torch==2.13.0"), ("flwr[simulation]==1.42.0", "torch==2.13.0")
TOGETHER = "ripieno, together"
"""Each worker trains its clients of a round in one vectorized pass."""
ALONE = "ripieno, unbundled"
"""Each client is a work item of its own."""
FLOWER_APP = "ripieno, Flower app"
FLOWER_PROJECT = "ripieno, Flower project"
FLOWER_LOOPS = "plain loops, Flower app"
FLOWER_APART = ("--no-deps", "flwr==1.42.0", "grpcio-health-checking", "httpcore", "httpx", "iterators", "pycryptodome")
"""Flower and its dependencies that Ripieno's environment lacks."""
WARM_UP_ROUNDS = 1


class Timing(NamedTuple):
    """Clients per second after the warm-up rounds, and seconds from process start to exit."""

    clients_per_s: float
    whole_s: float


class SystemFailed(Exception):
    """A system failed. `tail` is the end of its output."""

    def __init__(self, tail: str) -> None:
        super().__init__(tail)
        self.tail = tail

    def __str__(self) -> str:
        return f"the run failed: {self.tail}"


def run(system: str, model: str, rounds: int, cores: int, folder: Path) -> Timing:
    """Run one simulation in its own process. Raises NeverDone."""
    environment = {
        **build_environment(system),
        model_and_data.MODEL: model,
        model_and_data.ROUNDS: str(rounds),
        model_and_data.CORES: str(cores),
    }
    started_s = time.monotonic()
    logged_s = _time_rounds(_build_command(system, model, rounds, cores, folder), environment, folder)
    whole_s = time.monotonic() - started_s
    clients = (rounds - WARM_UP_ROUNDS) * model_and_data.A_ROUND[model]
    return Timing(clients / (logged_s[rounds] - logged_s[WARM_UP_ROUNDS]), whole_s)


def build_environment(system: str) -> dict[str, str]:
    """Return the variables of a system's process."""
    return {
        **{name: value for name, value in os.environ.items() if name != "RAY_ADDRESS"},
        "PYTHONPATH": ":".join(map(str, _list_import_paths(system))),
        "FLWR_TELEMETRY_ENABLED": "0",
        "OMP_NUM_THREADS": "1",
    }


def write_project(folder: Path, server: str, client: str, clients: int) -> list[str]:
    """Make a folder a Flower project, and return the command with which Ripieno runs it."""
    components = f'[tool.flwr.app.components]\nserverapp = "{server}"\nclientapp = "{client}"\n'
    (folder / "pyproject.toml").write_text(components)
    options = ["--set", f"flower.clients={clients}", "--set", "tracking.enabled=false", "--json"]
    return [sys.executable, "-m", "ripieno", "run", str(folder), *options]


def _list_import_paths(system: str) -> Sequence[Path]:
    if system in (FLOWER_APP, FLOWER_PROJECT, FLOWER_LOOPS):
        return [HERE, ROOT, *ensure_environment("flower-apart", *FLOWER_APART).parent.glob("lib/*/site-packages")]
    return [HERE, ROOT] if system.startswith("ripieno") else [HERE]


def _build_command(system: str, model: str, rounds: int, cores: int, folder: Path) -> Sequence[str]:
    match system:
        case _ if system == FLOWER_PROJECT:
            return write_project(folder, "flower_baseline:server", "flower_app:app", model_and_data.CLIENTS)
        case _ if system.startswith("ripieno"):
            spec = _write_spec(system, model, rounds, cores, folder)
            return [sys.executable, "-m", "ripieno", "run", str(spec), "--json"]
        case "plain loops":
            return [sys.executable, str(HERE / "plain_loop.py")]
        case _ if system == FLOWER_LOOPS:
            return [sys.executable, str(HERE / "flower_plain_loop.py")]
        case "pfl-research":
            torchrun = ["-m", "torch.distributed.run", "--standalone", f"--nproc-per-node={cores}"]
            return [str(ensure_environment("pfl", *PFL) / "python"), *torchrun, str(HERE / "pfl_baseline.py")]
        case _:
            return [str(ensure_environment("flower", *FLOWER) / "python"), str(HERE / "flower_baseline.py")]


def _write_spec(system: str, model: str, rounds: int, cores: int, folder: Path) -> Path:
    """Write the spec and the task into a project folder."""
    local = {
        "epochs": 1,
        "batch_size": model_and_data.BATCH,
        "optimizer": {"name": "sgd", "lr": model_and_data.LEARNING_RATE},
    }
    federate: dict[str, object] = {
        "workers": cores,
        "clients": model_and_data.CLIENTS,
        "clients_per_round": model_and_data.A_ROUND[model],
        "rounds": rounds,
        "aggregation": "fedavg",
        "evaluate_every": {"rounds": rounds},
    }
    if system == FLOWER_APP:
        federate["model"] = {"initial_parameters": "flower_app:build_model"}
    else:
        federate |= {"local": local, "model": {"name": model}}
    if system == TOGETHER:
        federate["together"] = -(-model_and_data.A_ROUND[model] // cores)
    if system == ALONE:
        federate["together"] = 1
    task = "flower_app:app" if system == FLOWER_APP else "ripieno_task:Problem"
    spec = {"task": task, "federate": federate, "tracking": {"enabled": False}}
    shutil.copy(HERE / "ripieno_task.py", folder)
    (folder / "spec.yaml").write_text(yaml.safe_dump(spec))
    return folder / "spec.yaml"


def _time_rounds(command: Sequence[str], environment: Mapping[str, str], folder: Path) -> Mapping[int, float]:
    """Run the command and return the end time of each round. Raises NeverDone."""
    logged_s: dict[int, float] = {}
    log = folder / "log.txt"
    with log.open("w") as errors:
        process = subprocess.Popen(
            command, env=dict(environment), cwd=folder, stdout=subprocess.PIPE, stderr=errors, text=True
        )
        assert process.stdout is not None
        for line in process.stdout:
            if line.startswith("{") and (number := _parse_round(json.loads(line))):
                logged_s[number] = time.monotonic()
        if process.wait(WITHIN_S) or int(environment[model_and_data.ROUNDS]) not in logged_s:
            raise SystemFailed(log.read_text(errors="replace")[-500:])
    return logged_s


def _parse_round(line: Mapping[str, object]) -> int:
    """Return the round that an output line reports as finished; 0 for other lines."""
    number = line.get("round") if line.get("event", "recorded") == "recorded" else None
    return int(number) if isinstance(number, int | float) else 0

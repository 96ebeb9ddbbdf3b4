"""Launching of the two systems, and reading of their logs."""

from __future__ import annotations

import os
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

import yaml

from benchmarks.goodput import model_and_data
from benchmarks.goodput.gradient_accounting import AppliedGradients, History, Kill
from benchmarks.goodput.ray_train_environment import ensure_ray_train_python
from benchmarks.goodput.task import FOLDER
from benchmarks.goodput.worker_kills import run_with_kills
from ripieno.orchestrator.engine.core.messages import EventBatch, Result
from ripieno.orchestrator.records.stored_run_reader import read_run
from ripieno.orchestrator.runs.state_machine_factory import build_core

ROOT = Path(__file__).parents[2]


class Measured(NamedTuple):
    """A run's history, and `start_s` from the command to the first gradient, which goodput excludes."""

    start_s: float
    history: History


def run_ripieno(folder: Path, kills: Sequence[Kill], window_s: float) -> Measured:
    """Run `ripieno run`, waiting for all present workers, with journal and snapshots on and MLflow off."""
    spec = {
        "task": "benchmarks.goodput.task:Problem",
        "train": {
            "workers": model_and_data.WORKERS,
            "batch_size": model_and_data.BATCH,
            "quorum": "full",
            "optimizer": {"name": "sgd", "lr": model_and_data.LEARNING_RATE},
            "epochs": 1_000,
            "evaluate_every": {"epochs": 1_000},
        },
        "state": str(folder / "runs"),
        "tracking": {"enabled": False},
    }
    (folder / "spec.yaml").write_text(yaml.safe_dump(spec))
    command = [sys.executable, "-m", "ripieno", "run", str(folder / "spec.yaml"), "--name", "goodput"]
    start_s, kills_s = run_with_kills(command, _environment(folder), folder, kills, window_s)
    return Measured(start_s, _read_journal(folder / "runs" / "goodput", window_s, len(kills_s)))


def _read_journal(folder: Path, window_s: float, killed: int) -> History:
    run = read_run(folder)
    core = build_core(run.spec)
    losses: dict[int, float] = {}
    arrived: list[float] = []
    applied: list[AppliedGradients] = []
    gradients = 0
    for record in run.journal.records():
        if not isinstance(record, EventBatch):
            continue
        arrived += [event.received_s for event in record.events if isinstance(event, Result) and _computed(event)]
        for completed in core.handle(record).completed:
            if completed.result.failure is not None:
                continue
            if completed.work.kind == "gradient":
                losses[completed.work.id] = completed.result.metrics["loss"]
            elif completed.work.kind == "aggregate":
                used = [losses[work_id] for work_id in completed.work.params["gradients"]]  # type: ignore[union-attr, index]
                gradients += len(used)
                applied.append(AppliedGradients(completed.result.received_s, gradients, sum(used) / len(used)))
    first_s = min(arrived)
    in_window = [entry._replace(at_s=entry.at_s - first_s) for entry in applied if entry.at_s - first_s <= window_s]
    return History(in_window, sum(at_s - first_s <= window_s for at_s in arrived), window_s, killed)


def _computed(result: Result) -> bool:
    return result.failure is None and "gradient" in result.outputs


def run_ray_train(folder: Path, kills: Sequence[Kill], window_s: float, checkpoint_every_s: float) -> Measured:
    """Run Ray Train's TorchTrainer with unlimited restarts from its last checkpoint."""
    program = Path(__file__).with_name("ray_train_baseline.py")
    command = [str(ensure_ray_train_python()), str(program), str(folder), str(checkpoint_every_s)]
    start_s, kills_s = run_with_kills(command, _environment(folder), folder, kills, window_s)
    return Measured(start_s, _read_logs(folder, window_s, kills_s))


def _read_logs(folder: Path, window_s: float, kills_s: Sequence[float]) -> History:
    ranks = [list(_lines(file)) for file in sorted(folder.glob("rank-*.log"))]
    steps = [at for rank in ranks for at, event, _ in rank if event not in ("start", "checkpoint")]
    first = min(steps)
    events = sorted([*ranks[0], *((at, "killed", "") for at in kills_s)])
    applied, checkpoint = [], 0
    for at, event, value in events:
        match event:
            case "killed":
                applied.append(AppliedGradients(at - first, checkpoint * model_and_data.WORKERS, None))
            case "checkpoint":
                checkpoint = int(value)
            case "start":
                applied.append(AppliedGradients(at - first, int(value) * model_and_data.WORKERS, None))
            case step:
                applied.append(AppliedGradients(at - first, int(step) * model_and_data.WORKERS, float(value)))
    in_window = [entry for entry in applied if entry.at_s <= window_s]
    return History(in_window, sum(at - first <= window_s for at in steps), window_s, len(kills_s))


def _lines(file: Path) -> Iterator[tuple[float, str, str]]:
    for line in file.read_text().splitlines():
        at, event, value = line.split()
        yield float(at), event, value


def _environment(folder: Path) -> dict[str, str]:
    inherited = {name: value for name, value in os.environ.items() if name not in ("RAY_ADDRESS", "PYTHONPATH")}
    return {**inherited, FOLDER: str(folder), "PYTHONPATH": str(ROOT), "OMP_NUM_THREADS": "1"}

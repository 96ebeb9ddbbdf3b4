"""Simulated clients per second and total run time: Ripieno against plain loops, pfl-research and Flower.

All systems simulate the same federation on the same cores: ten of a hundred clients per round (fifty for the small
model), each training one SGD epoch on 600 Fashion-MNIST images in batches of 32. Each run is a separate process, in
shuffled order. Ripieno is `ripieno run` with its journal, final evaluation and results but, like the others, without
MLflow. It has its default settings. For the small model, it also runs with `together`, and with Flower's client app.

- plain loops: one per core, without communication; an upper bound for PyTorch.
- unbundled: `together: 1`, which the default must not be slower than.
- clients/s: over all rounds but the first.
- whole, s: from process start to exit.
"""

from __future__ import annotations

import os
import random
import sys
import tempfile
import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from benchmarks.federated_simulation import model_and_data
from benchmarks.federated_simulation.client_state import measure_client_state
from benchmarks.federated_simulation.launch import (
    ALONE,
    FLOWER,
    FLOWER_APP,
    FLOWER_LOOPS,
    FLOWER_PROJECT,
    PFL,
    TOGETHER,
    SystemFailed,
    Timing,
    run,
)
from benchmarks.federated_simulation.private_client import OPACUS, measure_private_client
from benchmarks.harness import Report, describe_range

MODELS: Mapping[str, Mapping[str, int]] = {
    "mlp": {"rounds": 20, "quick": 10},
    "cnn": {"rounds": 3, "quick": 2},  # a round takes six seconds
    "small": {"rounds": 8, "quick": 4},
}
SYSTEMS = ("ripieno", ALONE, "plain loops", "pfl-research", "Flower")
SMALL_SYSTEMS = (*SYSTEMS, TOGETHER, FLOWER_APP, FLOWER_LOOPS)
REPETITIONS, QUICK = 5, 1
REPEATED: Mapping[str, Sequence[str]] = {
    "mlp": ("ripieno", ALONE, "pfl-research"),
    "cnn": ("ripieno", ALONE, "pfl-research"),
    "small": ("ripieno", ALONE, FLOWER_APP, "Flower"),
}
"""The systems whose runs are repeated, by model. The others run once."""


def measure(*, quick: bool, part: str = "") -> Report:
    """Run the benchmark. `part` is "mlp", "cnn", "small", "project", "state", "privacy", or "" for all."""
    repetitions, cores = QUICK if quick else REPETITIONS, len(os.sched_getaffinity(0))
    settings: dict[str, Any] = {"quick": quick, "repetitions": repetitions, "processes": cores, "part": part}
    peers = {"pfl-research": " ".join(PFL), "Flower": " ".join(FLOWER), "Opacus": " ".join(OPACUS)}
    report = Report("federated_simulation", {**settings, **peers})
    if part not in (*MODELS, "project", "state", "privacy", ""):
        raise SystemExit(f"--part is {part}, but must be one of {', '.join(MODELS)}, project, state and privacy")
    if part in ("project", ""):
        _measure_project(report, MODELS["mlp"]["quick" if quick else "rounds"], cores, repetitions)
    if part == "state" or not (part or quick):
        measure_client_state(report, cores)
    if part == "privacy" or not (part or quick):
        measure_private_client(report, repetitions)
    for model in (model for model in MODELS if part in (model, "")):
        rounds = MODELS[model]["quick" if quick else "rounds"]
        systems = SMALL_SYSTEMS if model == "small" else SYSTEMS
        counts = {system: repetitions if system in REPEATED[model] else 1 for system in systems}
        _measure_systems(report, model, rounds, cores, counts)
    return report


def _measure_project(report: Report, rounds: int, cores: int, repetitions: int) -> None:
    """Time the MLP's ServerApp and ClientApp from start to exit, under Ripieno and under Flower."""
    _measure_systems(report, "mlp", rounds, cores, dict.fromkeys((FLOWER_PROJECT, "Flower"), repetitions))
    for row in report.rows[-2:]:
        row["model"] = "project"


def _measure_systems(report: Report, model: str, rounds: int, cores: int, systems: Mapping[str, int]) -> None:
    """Measure each system this many times, and add its row."""
    order = [system for system in systems for _ in range(systems[system])]
    random.Random(0).shuffle(order)
    timings: dict[str, list[Timing]] = {system: [] for system in systems}
    failed: dict[str, str] = {}
    for system in order:
        with tempfile.TemporaryDirectory(prefix="simulation-", ignore_cleanup_errors=True) as folder:
            try:
                one = run(system, model, rounds, cores, Path(folder))
            except SystemFailed as error:
                failed[system] = str(error)
                continue
        timings[system].append(one)
        print(f"{time.strftime('%H:%M:%S')} {model}, {system}: {one}", file=sys.stderr, flush=True)
    for system, runs in timings.items():
        report.rows.append(
            {
                "model": model,
                "system": system,
                "clients": rounds * model_and_data.A_ROUND[model],
                **describe_range("clients/s", [one.clients_per_s for one in runs]),
                **describe_range("whole, s", [one.whole_s for one in runs]),
                "runs": len(runs),
                "failed": failed.get(system, "-"),
            }
        )

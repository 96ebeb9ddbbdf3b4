"""Simulated clients per second and total run time: Ripieno against plain loops, pfl-research and Flower.

All systems simulate the same federation on the same cores: ten of a hundred clients per round (fifty for the small
model), each training one SGD epoch on 600 Fashion-MNIST images in batches of 32. Each run is a separate process, in
shuffled order. Ripieno is `ripieno run` with its journal, final evaluation and results but, like the others, without
MLflow. It runs once with defaults and once with `together`, to which the targets apply.

- plain loops: one per core, without communication; an upper bound for PyTorch.
- clients/s: over all rounds but the first two.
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
from statistics import median
from typing import Any

from benchmarks.federated_simulation import model_and_data
from benchmarks.federated_simulation.launch import FLOWER, PFL, SYSTEMS, TOGETHER, SystemFailed, Timing, run
from benchmarks.harness import Report, Target

MODELS: Mapping[str, Mapping[str, int]] = {
    "mlp": {"rounds": 20, "quick": 10},
    "cnn": {"rounds": 8, "quick": 4},  # a client takes half a second, so twenty rounds would take an hour overall
    "small": {"rounds": 20, "quick": 10},
}
REPETITIONS, QUICK = 5, 2
TARGETS: Mapping[str, Sequence[tuple[str, float]]] = {
    "mlp": (("plain loops", 0.95), ("pfl-research", 1.5), ("Flower", 30.0)),
    "cnn": (("plain loops", 0.95), ("pfl-research", 1.25), ("Flower", 4.0)),
    "small": (("plain loops", 1.0), ("pfl-research", 1.15), ("Flower", 30.0)),
}
"""Target ratios of Ripieno's clients/s to each baseline's."""


def measure(*, quick: bool, part: str = "") -> Report:
    """Run the benchmark. `part` is "mlp", "cnn", "small", or "" for all."""
    repetitions, cores = QUICK if quick else REPETITIONS, len(os.sched_getaffinity(0))
    settings: dict[str, Any] = {"quick": quick, "repetitions": repetitions, "processes": cores, "part": part}
    peers = {"pfl-research": " ".join(PFL), "Flower": " ".join(FLOWER)}
    report = Report("federated_simulation", {**settings, **peers})
    for model in [part] if part else MODELS:
        rounds = MODELS[model]["quick" if quick else "rounds"]
        timings = _measure_systems(report, model, rounds, cores, repetitions)
        for peer, target in TARGETS[model]:
            name = f"{model}: clients/s / those of {peer}"
            report.targets.append(
                Target(name, _ratio(timings[TOGETHER], timings[peer], "clients_per_s"), target, "higher")
            )
        total_ratio = _ratio(timings[TOGETHER], timings["pfl-research"], "whole_s")
        report.targets.append(Target(f"{model}: whole run / pfl-research's", total_ratio, 1.3, "lower"))
    return report


def _measure_systems(
    report: Report, model: str, rounds: int, cores: int, repetitions: int
) -> Mapping[str, Sequence[Timing]]:
    """Measure every system and add its row."""
    order = [system for system in SYSTEMS for _ in range(repetitions)]
    random.Random(0).shuffle(order)
    timings: dict[str, list[Timing]] = {system: [] for system in SYSTEMS}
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
                **_spread("clients/s", [one.clients_per_s for one in runs]),
                **_spread("whole, s", [one.whole_s for one in runs]),
                "runs": len(runs),
                "failed": failed.get(system, "-"),
            }
        )
    return timings


def _spread(name: str, values: Sequence[float]) -> dict[str, float]:
    samples = values or [float("nan")]
    return {name: median(samples), f"{name}: from": min(samples), f"{name}: to": max(samples)}


def _ratio(ours: Sequence[Timing], baseline: Sequence[Timing], field: str) -> float:
    """Return the ratio of medians; NaN, which misses every target, if a system did not run."""
    both = [[getattr(one, field) for one in timings] for timings in (ours, baseline)]
    return median(both[0]) / median(both[1]) if all(both) else float("nan")

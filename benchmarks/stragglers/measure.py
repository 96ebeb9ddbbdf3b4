"""Samples per second of a script with `balance` over those without it, its peak memory, and the time to plan."""

from __future__ import annotations

import json
import os
import random
import subprocess
import sys
import tempfile
from pathlib import Path
from statistics import median
from timeit import repeat
from typing import Any

from benchmarks.harness import Report, describe_range
from benchmarks.stragglers import crowded_ranks, crowded_task, sleeping_task
from benchmarks.stragglers.cases import RANKS
from benchmarks.stragglers.emulated_ranks import measure_rank
from ripieno._shared.pass_planning.step_planning import deal_batches, plan_step
from ripieno.cluster.forkserver import ForkServer
from ripieno.orchestrator.runtime.workers.python_hash_seed import get_hash_seed
from ripieno.orchestrator.runtime.workers.ray_prestart import WORKER_MODULES, build_base_environment
from ripieno.orchestrator.scripts.balancing.loop_options import Options
from ripieno.orchestrator.scripts.balancing.rank_layout import Layout
from ripieno.orchestrator.scripts.balancing.step_division import describe_batch, divide_step
from ripieno.orchestrator.train.balancing.speed_estimation import WINDOW, SpeedEstimate

ROOT = Path(__file__).parents[2]
PARTS = ("delays", "tasks", "stall", "compute", "backup", "trl", "planning")
EMULATED_RANKS = (8, 32, 512, 4096)
PLANNED_RANKS = 512
QUORUM_WARM_UP_STEPS = 10
"""Steps in which the default quorum times the workers."""


def measure(*, quick: bool, part: str = "", traces: Path | None = None) -> Report:
    if part not in ("", *PARTS):
        raise ValueError(f"--part must be one of {', '.join(PARTS)}, but is {part!r}")
    if part == "backup":
        return _compare_backup_workers(quick=quick)
    seed = 1 if quick else 0
    steps = 4 if quick else 20
    runs = 1 if quick else 5
    report = Report(
        "stragglers",
        {"quick": quick, "seed": seed, "steps": steps, "runs": runs, "lengths": "files" if traces else "drawn"},
    )
    if part in ("", "delays"):
        report.rows += _launch("sleeping_ranks", RANKS, steps=steps, seed=seed)
    if part in ("", "tasks"):
        report.rows += sleeping_task.measure_cases(steps)
    if part in ("", "stall"):
        report.rows += _launch("stalling_ranks", RANKS, seed=seed)
    if part == "compute":
        folder = str(traces.absolute()) if traces else ""
        report.rows += _launch("computing_ranks", 2, steps=8, runs=runs, seed=seed, folder=folder)
    if part == "trl":
        report.rows += _launch("trl_ranks", 2, steps=12, runs=runs, seed=seed)
    if part == "planning":
        report.rows += _time_planning(seed)
        report.rows += [
            measure_rank(ranks, seed, rebatch=rebatch) for ranks in EMULATED_RANKS for rebatch in (False, True)
        ]
    return report


def _compare_backup_workers(*, quick: bool) -> Report:
    """Time a Task and DDP in turn, each with a rank that shares its core with busy processes."""
    runs = 1 if quick else 3
    window_s = 2.0 if quick else 6.0
    server = ForkServer.new((*WORKER_MODULES, crowded_task.__name__), build_base_environment(1, get_hash_seed()))
    turns = []
    with server.acquire():
        for _ in range(runs):
            default = crowded_task.measure_task(server, QUORUM_WARM_UP_STEPS, window_s)
            baselines = crowded_ranks.measure_ddp(server, window_s)
            full = crowded_task.measure_task(server, crowded_ranks.WARM_UP_STEPS, window_s, quorum="full")
            turns.append([{"system": "Task", **default}, {"system": "Task, `quorum: full`", **full}, *baselines])
    report = Report("stragglers", {"quick": quick, "runs": runs, "window, s": window_s})
    for rows in zip(*turns, strict=True):
        speeds = describe_range("tokens/s", [row["tokens/s"] for row in rows])
        gradients = median(row["gradients per step"] for row in rows)
        report.rows.append({"system": rows[0]["system"], **speeds, "gradients per step": gradients})
    return report


def _launch(module: str, ranks: int, **options: object) -> list[dict[str, Any]]:
    with tempfile.TemporaryDirectory() as folder:
        file = Path(folder) / "rows.json"
        torchrun = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--local-addr=127.0.0.1"]
        command = [
            *torchrun,
            f"--nproc-per-node={ranks}",
            "-m",
            f"{__package__}.{module}",
            json.dumps(options),
            str(file),
        ]
        environment = {**os.environ, "GLOO_SOCKET_IFNAME": "lo"}
        done = subprocess.run(command, cwd=ROOT, env=environment, capture_output=True, text=True, check=False)
        if done.returncode:
            raise RuntimeError(f"{module} failed:\n{done.stderr}")
        rows: list[dict[str, Any]] = json.loads(file.read_text())
        return rows


def _time_planning(seed: int) -> list[dict[str, Any]]:
    rng = random.Random(seed)
    costs = [rng.lognormvariate(0, 0.5) for _ in range(8 * PLANNED_RANKS)]
    options = Options(8, costs, None, None, 1, 0)
    dealt = [[describe_batch([index], options) for index in part] for part in deal_batches(len(costs), PLANNED_RANKS)]
    loads = [sum(batch.costs[0] for batch in part) for part in dealt]
    seconds = [load * rng.uniform(0.8, 1.5) for load in loads]
    layout = Layout([[rank] for rank in range(PLANNED_RANKS)], 1)
    estimate = SpeedEstimate.start(PLANNED_RANKS)
    for _ in range(WINDOW):
        estimate = estimate.observe(seconds, loads, loads, [8] * PLANNED_RANKS)

    def decide() -> None:
        division = divide_step(dealt, layout, estimate, options)
        list(map(division.weigh, division.parts[0]))
        estimate.observe(seconds, *division.list_costs())

    work = {
        "the plan": lambda: plan_step(costs, estimate.speeds),
        "the plan, the weights and the update of speeds": decide,
    }
    return [{"work": name, "ms": median(repeat(call, number=1, repeat=101)) * 1000} for name, call in work.items()]

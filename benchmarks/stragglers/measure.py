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

from benchmarks.harness import Report, Target
from benchmarks.stragglers import sleeping_task
from benchmarks.stragglers.cases import RANKS
from ripieno.orchestrator.own_loop.balancing.loop_options import Options
from ripieno.orchestrator.own_loop.balancing.rank_layout import Layout
from ripieno.orchestrator.own_loop.balancing.step_division import describe_batch, divide_step
from ripieno.orchestrator.strategies.balancing.speed_estimation import WINDOW, SpeedEstimate
from ripieno.orchestrator.strategies.balancing.step_planning import deal_batches, plan_step

ROOT = Path(__file__).parents[2]
PARTS = ("delays", "tasks", "stall", "text", "planning")
PLANNED_RANKS = 512


def measure(*, quick: bool, part: str = "") -> Report:
    if part not in ("", *PARTS):
        raise ValueError(f"--part must be one of {', '.join(PARTS)}, but is {part!r}")
    seed = 1 if quick else 0
    steps = 4 if quick else 20
    text_steps = 2 if quick else 6
    report = Report("stragglers", {"quick": quick, "seed": seed, "steps": steps, "text steps": text_steps})
    if part in ("", "delays"):
        report.rows += _launch("sleeping_ranks", RANKS, steps=steps, seed=seed)
    if part in ("", "tasks"):
        report.rows += sleeping_task.measure_cases(steps)
    for row in report.rows:
        report.targets.append(Target(f"gain: {row['case']}, {row['backend']}", row["gain"], row["target"], "higher"))
    if part in ("", "stall"):
        (row,) = _launch("stalling_ranks", RANKS, seed=seed)
        report.rows.append(row)
        report.targets.append(
            Target("longest delay of a step by a 5 s stall, s", row["longest delay, s"], 1.0, "lower")
        )
    if part in ("", "text"):
        rows = _launch("text_ranks", min(RANKS, len(os.sched_getaffinity(0))), steps=text_steps, seed=seed)
        report.rows += rows
        memory = next(row["memory over unbalanced"] for row in rows if row["script"] == "balance")
        report.targets.append(Target("peak memory over the unbalanced script's", memory, 1.05, "lower"))
    if part in ("", "planning"):
        rows = _time_planning(seed)
        report.rows += rows
        report.targets.append(Target(f"ms to plan a step for {PLANNED_RANKS} ranks", rows[0]["ms"], 2.0, "lower"))
    return report


def _launch(module: str, ranks: int, **options: int) -> list[dict[str, Any]]:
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

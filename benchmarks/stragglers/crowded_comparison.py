"""Tasks, scripts and DDP in turn, on two ranks whose cores are shared with busy processes."""

from __future__ import annotations

import random
from collections.abc import Callable
from functools import partial
from statistics import median
from typing import Any

from benchmarks.harness import Report, describe_range
from benchmarks.stragglers import crowded_ranks, crowded_task
from benchmarks.stragglers.crowded_cores import EQUAL, FIXED, MOVING, RANKS, Crowding
from benchmarks.stragglers.training_loops import launch_ranks
from ripieno.cluster.forkserver import ForkServer
from ripieno.orchestrator.runtime.workers.python_hash_seed import get_hash_seed
from ripieno.orchestrator.runtime.workers.ray_prestart import WORKER_MODULES, build_base_environment

QUORUM_WARM_UP_STEPS = 10
"""Steps in which the default quorum times the workers."""

BALANCED_GRADIENTS = 5
QUICK = (FIXED._replace(window_s=2.0), MOVING[0]._replace(window_s=4.0))

Rows = list[dict[str, Any]]


def compare_systems(*, quick: bool) -> Report:
    runs = 1 if quick else 3
    report = Report("stragglers", {"quick": quick, "runs": runs})
    server = ForkServer.new((*WORKER_MODULES, crowded_task.__name__), build_base_environment(1, get_hash_seed()))
    with server.acquire():
        for crowding in QUICK if quick else (*MOVING, FIXED, EQUAL):
            systems = _list_systems(server, crowding)
            turns: list[list[Rows]] = [[] for _ in systems]
            for turn in range(runs):
                for number in random.Random(turn).sample(range(len(systems)), len(systems)):
                    turns[number].append(systems[number]())
            report.rows += [_summarize(crowding, rows) for own in turns for rows in zip(*own, strict=True)]
    return report


def _list_systems(server: ForkServer, crowding: Crowding) -> list[Callable[[], Rows]]:
    """Return functions that each run some systems once."""

    def run_task(system: str, warm_up_steps: int, **options: object) -> Rows:
        return [{"system": system, **crowded_task.measure_task(server, crowding, warm_up_steps, **options)}]

    systems: list[Callable[[], Rows]] = [
        partial(run_task, "Task", QUORUM_WARM_UP_STEPS),
        partial(run_task, "Task, `quorum: full`", crowded_ranks.WARM_UP_STEPS, quorum="full"),
    ]
    if crowding.period_s:
        systems.append(partial(run_task, "Task, k = 1", crowded_ranks.WARM_UP_STEPS, quorum={"static": {"k": 1}}))
    if crowding.has_slow_rank and crowding is not MOVING[-1]:
        balanced = {"balance": True, "gradients_per_round": BALANCED_GRADIENTS}
        systems.append(partial(run_task, "Task, `balance`", QUORUM_WARM_UP_STEPS // 2, **balanced))
        scripts = {"crowding": crowding, "warm_up_steps": QUORUM_WARM_UP_STEPS}
        systems.append(partial(launch_ranks, "crowded_script", RANKS, **scripts))
    return [*systems, partial(crowded_ranks.measure_ddp, server, crowding)]


def _summarize(crowding: Crowding, rows: tuple[dict[str, Any], ...]) -> dict[str, Any]:
    return {
        "setting": crowding.name,
        "system": rows[0]["system"],
        **describe_range("tokens/s", [row["tokens/s"] for row in rows]),
        "gradients per step": median(row["gradients per step"] for row in rows),
    }

"""The time that step hooks add to a step, as a fraction of the step.

Hooks run inside the optimizer step, which all workers wait for. The difference between runs is smaller than their
noise, so the optimizer step is timed alone, with and without each hook in turn, and divided by the median step of a
run with four workers and no hook. The models and that run are those of `step_overhead`.
"""

from __future__ import annotations

import statistics
import tempfile
from collections.abc import Callable
from pathlib import Path
from time import perf_counter
from typing import Any

import structlog
import torch
from torch import nn

from benchmarks.harness import Report
from benchmarks.step_overhead.ours import Ours
from benchmarks.step_overhead.task import BATCH_SIZE, OPTIMIZER, WARM_UP, WIDTHS, Layers
from ripieno.cluster.forkserver import ForkServer
from ripieno.orchestrator.runtime.workers.python_hash_seed import get_hash_seed
from ripieno.orchestrator.runtime.workers.ray_prestart import WORKER_MODULES, build_base_environment
from ripieno.trainers import Context, Step, Task, claim_generators, keep_freed_memory, run_kind
from ripieno.trainers.model_execution_options import ComputeOptions, HookOptions, SparseOptions
from ripieno.trainers.weights.flat_parameter_layout import PARAMETERS

WORKERS = 4
WINDOWS = 3
STEPS = {"0.1M": 100, "1M": 40, "10M": 6}
"""Steps per window. The optimizer step is timed ten times as often."""


class Empty(Layers):
    def after_step(self, model: nn.Module, step: Step) -> None:
        pass


class Clamping(Layers):
    def after_step(self, model: nn.Module, step: Step) -> None:
        next(model.parameters()).clamp_(-1, 1)


def measure(*, quick: bool) -> Report:
    steps = {size: count if quick else 3 * count for size, count in STEPS.items()}
    report = Report("step_hooks", {"quick": quick, "steps": steps, "workers": WORKERS, "batch_size": BATCH_SIZE})
    structlog.configure(logger_factory=structlog.ReturnLoggerFactory())
    claim_generators()  # as in a worker
    keep_freed_memory()
    torch.set_num_threads(1)
    server = ForkServer.new(WORKER_MODULES, build_base_environment(1, get_hash_seed()))
    with server.acquire():
        for size, count in steps.items():
            samples = WORKERS * BATCH_SIZE * (count + WARM_UP) * WINDOWS
            with tempfile.TemporaryDirectory() as folder, Ours(Path(folder), size, WORKERS, samples, server) as run:
                step_s = statistics.median(run.window(count) for _ in range(WINDOWS))
            shares = {name: added_s / step_s for name, added_s in _time_hooks(size, 10 * count).items()}
            report.rows.append({"parameters": size, "step, ms": step_s * 1e3, **shares})
    return report


def _time_hooks(size: str, steps: int) -> dict[str, float]:
    """Return the median seconds that each hook adds to an optimizer step. `sparse` does not update its masks."""
    sparse = Layers()
    sparse._compute = ComputeOptions(hooks=HookOptions(sparse=SparseOptions(drop=0)))
    tasks = {"none": Layers(), "empty": Empty(), "uses the model": Clamping(), "sparse": sparse}
    timers = {name: _make_timer(task, size) for name, task in tasks.items()}
    added_s = {}
    for name in list(tasks)[1:]:
        added_s[name] = statistics.median(timers[name]() - timers["none"]() for _ in range(steps))
    return added_s


def _make_timer(task: Task, size: str) -> Callable[[], float]:
    context = Context(task, 0)
    params: dict[str, Any] = {"model": {"width": WIDTHS[size]}, "optimizer": {"name": "sgd", **OPTIMIZER}}
    values = dict(run_kind("init", {}, {**params, "splits": []}, context)[0])
    values["gradient.0"] = {PARAMETERS: torch.full_like(values["weights"][PARAMETERS], 1e-3)}
    params |= {"gradients": [0], "samples": [BATCH_SIZE], "keep_mean": False}

    def time_step() -> float:
        started_s = perf_counter()
        values.update(run_kind("aggregate", values, params, context)[0])
        return perf_counter() - started_s

    return time_step

"""Eight workers with the learning rate of one: an MLP on digits, trained on a virtual clock."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from statistics import fmean
from typing import Any

from ripieno.orchestrator.engine.worker_pools.latency_models import Constant, Latency
from ripieno.orchestrator.engine.worker_pools.simulated_pool import Faults
from ripieno.orchestrator.runs.simulation.simulated_gradient_computation import TaskLearner
from ripieno.orchestrator.runs.simulation.simulated_training_run import run_virtually
from ripieno.orchestrator.runtime.workers.in_process_task_loading import LocalTask
from ripieno.orchestrator.spec import Spec

SEEDS, QUICK_SEEDS = 5, 1
SAMPLES, WORKERS, EPOCHS = 32, 8, 10
OPTIMIZERS = ({"name": "sgd", "lr": 0.3}, {"name": "adamw", "lr": 0.003})
RUNS: Mapping[str, Mapping[str, Any]] = {
    "one worker": {"workers": 1},
    "eight, the same learning rate": {"workers": WORKERS, "quorum": "full"},
    "eight, elastic batch": {"workers": WORKERS, "elastic_batch": {"max": WORKERS * SAMPLES}},
}
FREE = Latency(Constant(1.0), by_kind=dict.fromkeys(("init", "aggregate", "evaluate"), Constant(0.0)))


def rows(quick: bool) -> list[dict[str, Any]]:
    """Return the rows. A gradient takes one unit of time, and everything else none."""
    found: list[dict[str, Any]] = []
    for optimizer in OPTIMIZERS:
        alone = 0.0
        for name, settings in RUNS.items():
            finals = [_end(seed, optimizer, settings) for seed in range(QUICK_SEEDS if quick else SEEDS)]
            steps, accuracy, loss = (fmean(column) for column in zip(*finals, strict=True))
            alone = alone or steps
            row = {"optimizer": optimizer["name"], "workers": name, "steps": round(steps), "sooner": alone / steps}
            found.append(row | {"accuracy %": 100 * accuracy, "test loss": loss})
    return found


def _end(seed: int, optimizer: Mapping[str, Any], settings: Mapping[str, Any]) -> Sequence[float]:
    """Return the steps, test accuracy and test loss of one run."""
    section = {"batch_size": SAMPLES, "epochs": EPOCHS, "optimizer": optimizer, **settings}
    spec = Spec.model_validate({"task": "tests.support.digits_task:Digits", "seed": seed, "train": section})
    virtual_run = run_virtually(spec, TaskLearner(LocalTask(spec), WORKERS), latency=FREE, faults=Faults())
    return len(virtual_run.points), virtual_run.metrics["test_accuracy"], virtual_run.metrics["test_loss"]

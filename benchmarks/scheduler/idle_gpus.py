"""Idle GPUs as backup workers, with a real controller, engines and workers on a Ray cluster.

A run with two to six workers takes the whole cluster, and then a run with two workers arrives. Each gradient sleeps as
if an accelerator computed it, so that the workers do not compete for cores.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping
from statistics import median
from typing import Any, NamedTuple

from torch import Tensor, nn

from benchmarks.harness import Report
from benchmarks.start_up.running_cluster import start_cluster
from ripieno.orchestrator.runs.client.controller_client import Client
from ripieno.orchestrator.runs.client.response_types import SubmittedRun
from ripieno.orchestrator.runs.client.run_status import Status
from ripieno.trainers import Weighted
from tests.support.digits_task import Digits

GRADIENT_S = 1.0
CPUS = 7  # six workers, and half a CPU for the aggregator
EPOCHS, SECOND_RUN_EPOCHS = 6.0, 0.5  # an epoch has forty gradients
REPETITIONS = 5
POLL_INTERVAL_S = 0.02
WORKERS: Mapping[str, Any] = {"two workers": 2, "two to six": {"min": 2, "max": 6}}


class Accelerated(Digits):
    """The digits task on a simulated device that takes GRADIENT_S per gradient."""

    def loss(self, model: nn.Module, batch: Any) -> Tensor | Weighted:
        if model.training:
            time.sleep(GRADIENT_S)
        return super().loss(model, batch)


class Timing(NamedTuple):
    """Seconds from submission: to the first run's end (`whole`), and to the second's start (`waited`) and end
    (`beside`).
    """

    whole: float
    waited: float
    beside: float


def measure(report: Report, *, quick: bool) -> None:
    """Add one row per entry of WORKERS."""
    timings: dict[str, list[Timing]] = {name: [] for name in WORKERS}
    with start_cluster(CPUS) as cluster:
        client = Client(cluster.state)
        for repetition in range(1 if quick else REPETITIONS):
            for name, workers in WORKERS.items():
                timings[name].append(_time_runs(client, workers, f"{repetition}-{name.replace(' ', '-')}"))
    for name, runs in timings.items():
        row: dict[str, Any] = {"workers": name}
        for label, values in zip(
            ("run, s", "second run waits, s", "second run, s"), zip(*runs, strict=True), strict=True
        ):
            row |= {label: median(values), f"{label}: from": min(values), f"{label}: to": max(values)}
        report.rows.append({**row, "repetitions": len(runs)})


def _time_runs(client: Client, workers: Any, name: str) -> Timing:
    run = client.submit(_spec(workers, EPOCHS), name=name)
    max_workers = workers if isinstance(workers, int) else workers["max"]
    _wait_until(client, run, lambda status: status.done > 0 and status.workers == max_workers)
    second = client.submit(_spec(2, SECOND_RUN_EPOCHS), name=f"{name}-beside")
    started = _wait_until(client, second, lambda status: status.status is not Status.WAITING)
    ends = [client.wait(one) for one in (second, run)]
    assert all(end.status is Status.DONE for end in ends), ends
    other, total = (end.since_s - end.submitted_s for end in ends)
    return Timing(total, started.waited_s, other)


def _wait_until(client: Client, run: str, condition: Callable[[SubmittedRun], bool]) -> SubmittedRun:
    while not condition(status := client.run(run)):
        time.sleep(POLL_INTERVAL_S)
    return status


def _spec(workers: Any, epochs: float) -> Mapping[str, Any]:
    return {
        "task": f"{__name__}:{Accelerated.__name__}",
        "train": {"workers": workers, "batch_size": 30, "epochs": epochs, "evaluate_every": {"epochs": epochs}},
        "tracking": {"enabled": False},
    }

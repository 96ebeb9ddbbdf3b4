"""Wall-clock time to a target loss with four real worker processes and two kinds of stragglers.

Each gradient sleeps as if an accelerator computed it, so that the workers do not compete for cores.
"""

from __future__ import annotations

import tempfile
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from statistics import fmean, median
from typing import Any

from torch import Tensor, nn

from benchmarks.harness import Report
from ripieno.cluster.shared_memory import SharedFolder
from ripieno.orchestrator.engine.core.messages import Actions, EventBatch
from ripieno.orchestrator.engine.journal.records import Started
from ripieno.orchestrator.engine.worker_pools.remote_pool import RemotePool
from ripieno.orchestrator.runs.lifecycle.run_lifecycle import start
from ripieno.orchestrator.runtime.workers.worker_launch import open_remote_pool
from ripieno.orchestrator.spec import Spec
from ripieno.testing.local_launcher import LocalProcesses
from ripieno.trainers import Weighted
from tests.support.digits_task import Digits

WORKERS = 4
GRADIENT_S = 0.04
TARGET = 0.4  # mean loss over the last WINDOW samples that were used
WINDOW = 1_200
QUORUMS: Mapping[str, Any] = {"full": "full", "dynamic": {"dynamic": {"aim": "loss"}}, "k=3": {"static": {"k": 3}}}
CASES: Mapping[str, Mapping[str, Any]] = {
    "one of four five times slower": {"slow": {"worker": 3, "factor": 5.0}},
    "Pareto 1.5 for all, mean 0.2 s": {"delay": {"pareto": 1.5, "mean_s": 0.2}},
}
"""The injected delays."""


class Accelerated(Digits):
    """The digits task on a simulated device that takes GRADIENT_S per gradient."""

    def loss(self, model: nn.Module, batch: Any) -> Tensor | Weighted:
        time.sleep(GRADIENT_S)
        return super().loss(model, batch)


class TargetLossObserver:
    """An observer that stops a run at the target loss. `took_s` counts from the first step, and is None until then."""

    def __init__(self) -> None:
        self.took_s: float | None = None
        self.waited_for: list[float] = []
        self._first_s: float | None = None
        self._losses: list[tuple[float, float]] = []  # (loss, samples) per step

    def observe(self, batch: EventBatch, actions: Actions) -> None:
        for row in actions.rows:
            if "waited_for" not in row.metrics or self.took_s is not None:
                continue
            now_s = time.perf_counter()
            self._first_s = self._first_s or now_s
            self.waited_for.append(row.metrics["waited_for"])
            self._losses.append((row.metrics["loss"], row.metrics["samples"]))
            while sum(samples for _, samples in self._losses[1:]) >= WINDOW:
                del self._losses[0]
            total = sum(samples for _, samples in self._losses)
            if total >= WINDOW and sum(loss * samples for loss, samples in self._losses) / total <= TARGET:
                self.took_s = now_s - self._first_s

    def __call__(self) -> bool:
        return self.took_s is not None

    def notify(self, callback: Callable[[], None]) -> None:
        """Do nothing: the engine loop polls the stop flag."""


def measure_wall_clock(report: Report, *, quick: bool) -> None:
    """Add the wall-clock rows. `quick` uses one seed instead of five."""
    seeds = range(1 if quick else 5)
    for case, inject in CASES.items():
        timings = {name: [_run(quorum, inject, seed) for seed in seeds] for name, quorum in QUORUMS.items()}
        seconds = {name: [arrival.took_s or float("nan") for arrival in arrivals] for name, arrivals in timings.items()}
        ratios = sorted(full / dynamic for full, dynamic in zip(seconds["full"], seconds["dynamic"], strict=True))
        report.rows.append(
            {
                "processes": case,
                **{f"{name}, s": median(times) for name, times in seconds.items()},
                "mean k": fmean(_mean_k(timings["dynamic"])),
                "full / dynamic": median(ratios),
                "range": f"{ratios[0]:.2f} to {ratios[-1]:.2f}",
                "seeds": len(seeds),
            }
        )


def _mean_k(arrivals: Sequence[TargetLossObserver]) -> Sequence[float]:
    return [fmean(arrival.waited_for) for arrival in arrivals]


def _run(quorum: Any, inject: Mapping[str, Any], seed: int) -> TargetLossObserver:
    arrival = TargetLossObserver()
    with tempfile.TemporaryDirectory() as state:
        spec = Spec.model_validate(
            {
                "task": "benchmarks.backup_workers.real_processes:Accelerated",
                "seed": seed,
                "train": {
                    "workers": WORKERS,
                    "min_workers": WORKERS,
                    "batch_size": 30,
                    "quorum": quorum,
                    "wait_for_retries": False,
                    "optimizer": {"name": "sgd", "lr": 0.1, "momentum": 0.9},
                    "epochs": 100.0,
                    "evaluate_every": {"rounds": 1_000_000},
                },
                "inject": inject,
                "tracking": {"enabled": False},
                "state": str(Path(state)),
            }
        )
        start(spec, open_pool=_open, observers=[arrival], stop=arrival)
    return arrival


def _open(started: Started, spec: Spec, values: SharedFolder) -> RemotePool:
    return open_remote_pool(started, spec, values, LocalProcesses())

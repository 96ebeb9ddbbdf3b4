"""The time and disk space that a run's outcome log costs, on real Ray workers. Tracking is off.

Two runs differ by more than 2 % anyway, so the time is measured directly: the engine's CPU time in the observers that
write the log, over the time from the first result to the last. That is an upper bound, since workers compute meanwhile.
"""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Mapping
from contextlib import ExitStack
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any
from unittest.mock import patch

import ripieno
from benchmarks.harness import Report
from benchmarks.step_overhead.task import BATCH_SIZE, SAMPLES, WIDTHS
from ripieno.orchestrator.engine.core.messages import Actions, EventBatch
from ripieno.orchestrator.engine.storage.run_folder import RunFolder
from ripieno.orchestrator.runs.lifecycle.outcome_recording import OutcomeRecorder
from ripieno.orchestrator.runs.lifecycle.trial_publishing import TrialPublisher

WORKERS = 2
CNN, MLP = "examples.parallel_runs.task:Signals", "benchmarks.step_overhead.task:Layers"
ADAM = {"name": "adam", "lr": 0.01}
MLP_STEPS = 2000

type Observe = Callable[[Any, EventBatch, Actions], None]


def _list_specs(scale: float) -> dict[str, dict[str, Any]]:
    def train_mlp(size: str, exchange: str, epochs: float) -> dict[str, Any]:
        section = {"model": {"width": WIDTHS[size]}, "batch_size": BATCH_SIZE, "epochs": epochs * scale}
        return {"task": MLP, "train": {**section, "exchange": exchange}}

    space = {"model.width": {"choice": [8, 16, 24]}, "optimizer.lr": {"log": [0.003, 0.03]}}
    local = {"epochs": 1, "batch_size": 64, "optimizer": ADAM}
    return {
        "small CNN": {"task": CNN, "train": {"batch_size": 64, "optimizer": ADAM, "epochs": 4 * scale}},
        "MLP, 1M": train_mlp("1M", "central", 1),
        "MLP, 0.1M": train_mlp("0.1M", "central", 1),
        "MLP, 0.1M, long": train_mlp("0.1M", "central", 10),
        "MLP, 0.1M, all-reduce": train_mlp("0.1M", "collective", 1),
        "federation": {"task": CNN, "federate": {"clients": 20, "rounds": round(20 * scale), "local": local}},
        "search": {"task": CNN, "search": {"space": space, "trials": round(30 * scale), "epochs": 1, "batch_size": 64}},
    }


class Stopwatch:
    """The CPU time in some observers, and the time during which they saw results."""

    def __init__(self) -> None:
        self.cpu_s = self.first_s = self.last_s = 0.0

    def wrap(self, observe: Observe) -> Observe:
        def timed(observer: Any, batch: EventBatch, actions: Actions) -> None:
            began_s = time.thread_time()
            observe(observer, batch, actions)
            self.cpu_s += time.thread_time() - began_s
            if actions.starts_rounds or actions.closed:
                self.first_s, self.last_s = self.first_s or batch.now_s, batch.now_s

        return timed


def _measure_bytes(folder: Path) -> int:
    return sum(file.stat().st_size for file in folder.rglob("*") if file.is_file())


def _measure_run(spec: Mapping[str, Any]) -> dict[str, float]:
    watch, verb = Stopwatch(), next(key for key in spec if key != "task")
    with TemporaryDirectory() as state, ExitStack() as patches:
        for kind in (OutcomeRecorder, TrialPublisher):
            patches.enter_context(patch.object(kind, "observe", watch.wrap(kind.observe)))
        common = {"state": state, "tracking": {"enabled": False}, "resources": {"per_worker": {"cpu": 0.5}}}
        outcome = ripieno.run({**spec, verb: {**spec[verb], "workers": WORKERS}, **common}, ray_address="local")
        log_bytes, all_bytes = _measure_bytes(RunFolder(outcome.folder).outcomes), _measure_bytes(outcome.folder)
    return {
        "steps": outcome.rounds,
        "run, s": watch.last_s - watch.first_s,
        "time, %": 100 * watch.cpu_s / (watch.last_s - watch.first_s),
        "log, kB": log_bytes / 1000,
        "disk, %": 100 * log_bytes / (all_bytes - log_bytes),
    }


def measure(*, quick: bool) -> Report:
    """Measure runs of every training verb. Small models lose most, since their steps and their files are small."""
    with patch.dict(os.environ, {SAMPLES: str(MLP_STEPS * WORKERS * BATCH_SIZE)}):
        rows = [{"run": name, **_measure_run(spec)} for name, spec in _list_specs(0.1 if quick else 1.0).items()]
    return Report("outcome_log", {"quick": quick, "workers": WORKERS}, rows)

"""The default quorum against `full` on batches of unequal cost, with four worker processes in an all-reduce."""

from __future__ import annotations

import os
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from functools import partial
from math import inf
from pathlib import Path
from statistics import fmean, median
from tempfile import TemporaryDirectory
from typing import Any
from unittest.mock import patch

from benchmarks.backup_workers import variable_batch_tasks as tasks
from benchmarks.harness import Report
from ripieno.cluster.forkserver import ForkServer
from ripieno.orchestrator.engine.core.messages import Actions, ClosedRound, EventBatch
from ripieno.orchestrator.runs.lifecycle.run_lifecycle import start
from ripieno.orchestrator.runtime.workers.python_hash_seed import get_hash_seed
from ripieno.orchestrator.runtime.workers.ray_prestart import WORKER_MODULES, build_base_environment
from ripieno.orchestrator.runtime.workers.worker_launch import open_remote_pool
from ripieno.orchestrator.spec import Spec
from ripieno.testing.local_launcher import LocalProcesses

QUORUMS = ("full", "dynamic")
GPT = {"batch_size": 2, "optimizer": {"name": "adamw", "lr": 0.003}, "evaluate_every": {"rounds": 5}}
GPT_STEPS = {"full": 60, "dynamic": 100}


@dataclass
class Record:
    """An observer of one run. `saved` is the share of time that its summary says it saved."""

    rounds: list[ClosedRound] = field(default_factory=list)
    losses: dict[int, float] = field(default_factory=dict)
    saved: float = 0.0

    def observe(self, batch: EventBatch, actions: Actions) -> None:
        self.rounds += actions.closed
        self.losses |= {r.step: r.metrics["validation_loss"] for r in actions.rows if "validation_loss" in r.metrics}

    @property
    def batches_per_s(self) -> float:
        return sum(closed.arrived for closed in self.rounds) / (self.rounds[-1].closed_s - self.rounds[0].opened_s)

    def find_time_s(self, loss: float) -> float:
        """Return the time until the first step whose validation loss is at most this."""
        reached = (closed.closed_s for closed in self.rounds if self.losses.get(closed.round, inf) <= loss)
        return next(reached, inf) - self.rounds[0].opened_s


def measure_variable_batches(report: Report, *, quick: bool) -> None:
    """Add the rows. `quick` uses one seed instead of three."""
    seeds, server = range(1 if quick else 3), ForkServer.new(WORKER_MODULES, build_base_environment(1, get_hash_seed()))
    with server.acquire():
        run = partial(_run, server)
        for costs in tasks.COSTS:
            options = [{"batch_size": 1, "model": {"costs": costs, "seed": seed}} for seed in seeds]
            pairs = [
                [run("CostlySamples", seed, {}, quorum=name, **options[seed]) for name in QUORUMS] for seed in seeds
            ]
            _compare(report, f"{costs}, equal workers", pairs)
        _measure_gpt(report, run, seeds)


def _measure_gpt(report: Report, run: Callable[..., Record], seeds: range) -> None:
    slow = {"slow": {"worker": 3, "factor": 3.0}}
    pairs = [
        [run("Paragraphs", seed, slow, quorum=name, max_steps=GPT_STEPS[name], **GPT) for name in QUORUMS]
        for seed in seeds
    ]
    _compare(report, "text, one worker 3× slower", pairs)
    sooner = [full.find_time_s(loss := min(full.losses.values())) / ours.find_time_s(loss) for full, ours in pairs]
    with TemporaryDirectory() as folder, patch.dict(os.environ, {tasks.STALL: f"{folder}/stall"}):
        (marker := Path(folder, "stall")).touch()
        steps_s = [closed.closed_s - closed.opened_s for closed in run("Paragraphs", 0, max_steps=60, **GPT).rounds[1:]]
        assert not marker.exists(), "no worker stalled"
    stall_s = max(steps_s) - median(steps_s)
    report.rows.append({"sooner": fmean(sooner), "sooner, worst seed": min(sooner), "stall, s": stall_s})


def _compare(report: Report, case: str, pairs: list[list[Record]]) -> None:
    speedups = [ours.batches_per_s / full.batches_per_s for full, ours in pairs]
    error = max(100 * abs(ours.saved - 1 + 1 / speedup) for (_, ours), speedup in zip(pairs, speedups, strict=True))
    row = {"speed": fmean(speedups), "speed, worst seed": min(speedups), "error of time saved": error}
    report.rows.append({"batches": case, **row})


def _run(server: ForkServer, task: str, seed: int, inject: Mapping[str, Any] = {}, **train: Any) -> Record:
    record, train = Record(), {"workers": 4, "exchange": "collective", **train}
    with TemporaryDirectory() as state:
        keys = {"task": f"{tasks.__name__}:{task}", "seed": seed, "train": train, "inject": inject, "state": state}
        spec = Spec.model_validate({**keys, "tracking": {"enabled": False}})
        outcome = start(spec, open_pool=partial(open_remote_pool, launcher=LocalProcesses(server)), observers=[record])
    assert outcome.outcome == "done", outcome.reason
    assert outcome.time_saved is not None
    record.saved = 1 - outcome.time_saved.actual_s / outcome.time_saved.same_data_s
    return record

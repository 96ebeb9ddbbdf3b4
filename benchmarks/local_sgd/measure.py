"""Local SGD with stragglers and failures, under different quorums.

Eight workers on the virtual clock train an MLP on Fashion-MNIST with AdamW as the inner optimizer, for a fixed number
of applied steps. A step takes one second. A worker is five times slower for a tenth of the time, two minutes at a
stretch. It fails every hour or every ten minutes on average, loses its current work and returns after three minutes.

- goodput: applied steps / steps of eight undisturbed workers.
- relative goodput: applied steps / steps of these eight workers if they never waited.
- speed-up: over `full` with the same seed, in time to a loss 3 % above the final loss of `full`.
"""

from __future__ import annotations

import sys
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import pairwise
from math import inf, sqrt
from random import Random
from statistics import fmean, stdev
from typing import Any, NamedTuple

from benchmarks.harness import Report
from ripieno.orchestrator.engine.worker_pools.latency_models import Change, Constant, Latency
from ripieno.orchestrator.engine.worker_pools.simulated_pool import Faults
from ripieno.orchestrator.runs.simulation.simulated_gradient_computation import TaskLearner
from ripieno.orchestrator.runs.simulation.simulated_training_run import VirtualRun, run_virtually
from ripieno.orchestrator.runtime.workers.in_process_task_loading import LocalTask
from ripieno.orchestrator.spec import Spec
from ripieno.trainers import Split

WORKERS, STEPS, BATCH = 8, 30, 16
ROUNDS = 40  # of `full`
SLOW, SLOW_S, SLOW_SHARE = 5.0, 120.0, 0.1
BACK_S = 180.0
END_S = 40_000.0
LAST = 10  # a run's loss is the mean over this many final rounds
QUORUMS: dict[str, dict[str, Any]] = {
    "bell": {"quorum": "bell"},
    "full": {"quorum": "full"},
    "static 6": {"quorum": {"static": {"k": 6}}, "late": "interrupt"},
    "full, each step": {"quorum": "full", "local_steps": 1},
}
SEEDS = {"full, each step": 2}  # only its duration is used
FAILURES = {"none": inf, "1 h": 3600.0, "10 min": 600.0}


@dataclass(frozen=True, slots=True)
class Disturbances:
    """Seeded disturbances. `slow` and `outages` hold each worker's intervals of being slow and absent."""

    slow: Sequence[Sequence[tuple[float, float]]]
    outages: Sequence[Sequence[tuple[float, float]]]

    @classmethod
    def draw(cls, seed: int, failure_s: float) -> Disturbances:
        random = Random(seed)
        gap_s = SLOW_S * (1 - SLOW_SHARE) / SLOW_SHARE
        slow = [_draw_intervals(random, gap_s, SLOW_S) for _ in range(WORKERS)]
        return cls(
            slow, [_draw_intervals(random, failure_s, BACK_S) if failure_s < inf else () for _ in range(WORKERS)]
        )

    def latency(self, step_s: float) -> Latency:
        """Build the latency model, given the seconds per result."""
        changes = [
            Change(at_s, frozenset([worker]), factor)
            for worker, episodes in enumerate(self.slow)
            for begin_s, end_s in episodes
            for at_s, factor in ((begin_s, SLOW), (end_s, 1.0))
        ]
        instant = dict.fromkeys(("init", "aggregate", "evaluate"), Constant(0.001))
        return Latency(Constant(step_s), changes=sorted(changes, key=lambda change: change.at_s), by_kind=instant)

    def faults(self) -> Faults:
        absences = [(f"worker-{worker}", episode) for worker, outages in enumerate(self.outages) for episode in outages]
        return Faults(
            leaves=[(a, worker) for worker, (a, _) in absences], joins=[(b, worker) for worker, (_, b) in absences]
        )

    def possible(self, until_s: float) -> float:
        """Count the steps that the workers complete by `until_s` if they never wait."""
        found = 0.0
        for slow, outages in zip(self.slow, self.outages, strict=True):
            boundaries = sorted(
                {0.0, until_s, *(at_s for episode in (*slow, *outages) for at_s in episode if at_s < until_s)}
            )
            for begin_s, end_s in pairwise(boundaries):
                if not _within(begin_s, outages):
                    found += (end_s - begin_s) / (SLOW if _within(begin_s, slow) else 1.0)
        return found


class Row(NamedTuple):
    goodput: float
    relative_goodput: float
    loss: float
    virtual_run: VirtualRun


def measure(*, quick: bool) -> Report:
    """Run the benchmark. `quick` uses two seeds and no static k."""
    seeds = range(2 if quick else 5)
    report = Report("local_sgd", {"quick": quick, "workers": WORKERS, "local_steps": STEPS, "seeds": len(seeds)})
    quorums = {name: extra for name, extra in QUORUMS.items() if not (quick and name.startswith("static"))}
    for failures, failure_s in FAILURES.items():
        found = {
            name: [_row(extra, failure_s, seed) for seed in seeds[: SEEDS.get(name)]] for name, extra in quorums.items()
        }
        full = found["full"]
        for name, rows in found.items():
            speed_ups = [_speed_up(row.virtual_run, base.virtual_run) for row, base in zip(rows, full, strict=False)]
            report.rows.append(
                {
                    "failures": failures,
                    "quorum": name,
                    "goodput": fmean(row.goodput for row in rows),
                    "relative goodput": fmean(row.relative_goodput for row in rows),
                    "loss": fmean(row.loss for row in rows),
                    "± standard error": _error(rows),
                    "speed-up": fmean(speed_ups),
                    "from": min(speed_ups),
                }
            )
            print(report.rows[-1], file=sys.stderr, flush=True)
    return report


def _row(extra: dict[str, Any], failure_s: float, seed: int) -> Row:
    disturbances, spec = Disturbances.draw(seed, failure_s), _spec(extra, seed)
    assert spec.train is not None
    virtual_run = run_virtually(
        spec,
        TaskLearner(LocalTask(spec), WORKERS),
        latency=disturbances.latency(spec.train.local_steps),
        faults=disturbances.faults(),
    )
    assert virtual_run.finished, virtual_run.failed
    steps = virtual_run.samples / BATCH
    losses = [point.loss for point in virtual_run.points[-LAST * STEPS // spec.train.local_steps :]]
    return Row(
        steps / (WORKERS * virtual_run.now_s),
        steps / disturbances.possible(virtual_run.now_s),
        fmean(losses),
        virtual_run,
    )


def _spec(extra: dict[str, Any], seed: int) -> Spec:
    samples = ROUNDS * WORKERS * STEPS * BATCH
    return Spec.model_validate(
        {
            "task": "benchmarks.local_sgd.task:MLP",
            "seed": seed,
            "train": {
                "workers": WORKERS,
                "min_workers": 1,
                "batch_size": BATCH,
                "local_steps": STEPS,
                "optimizer": {"name": "adamw", "lr": 0.001},
                "epochs": samples / LocalTask(Spec.model_validate(TASK)).samples(Split.TRAIN),
                "evaluate_every": {"rounds": 10**9},
                **extra,
            },
            "times": {"patience_s": 1e6},
        }
    )


TASK = {"task": "benchmarks.local_sgd.task:MLP", "train": {"workers": 1}}


def _speed_up(virtual_run: VirtualRun, full: VirtualRun) -> float:
    """Return the speed-up over `full`; 0 if the run never reaches the loss."""
    target = 1.03 * full.points[-1].loss
    own_s, full_s = virtual_run.reached_s(target), full.reached_s(target)
    assert full_s is not None
    return 0.0 if own_s is None else full_s / own_s


def _error(rows: Sequence[Row]) -> float:
    return stdev(row.loss for row in rows) / sqrt(len(rows))


def _draw_intervals(random: Random, gap_s: float, last_s: float) -> Sequence[tuple[float, float]]:
    found, at_s = [], random.expovariate(1 / gap_s)
    while at_s < END_S:
        found.append((at_s, at_s + last_s))
        at_s += last_s + random.expovariate(1 / gap_s)
    return found


def _within(at_s: float, episodes: Sequence[tuple[float, float]]) -> bool:
    return any(begin_s <= at_s < end_s for begin_s, end_s in episodes)

"""The time that `train.overlap` saves on slow networks, and the accuracy that its one round of staleness costs.

- links: real runs with two worker processes and ten 0.1 s steps per round. Plain SGD has no state, so the traffic is
the same with and without overlap.
- accuracy: four workers on the virtual clock train an MLP on Fashion-MNIST, on equal numbers of samples.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from functools import partial
from itertools import pairwise
from statistics import fmean, median, stdev
from tempfile import TemporaryDirectory
from typing import Any

from benchmarks.harness import Report
from benchmarks.overlap.slow_links import HOST, SlowLinkLauncher
from ripieno.orchestrator.engine.core.messages import Actions, EventBatch
from ripieno.orchestrator.engine.worker_pools.latency_models import Latency
from ripieno.orchestrator.engine.worker_pools.simulated_pool import Faults
from ripieno.orchestrator.runs.lifecycle.run_lifecycle import start
from ripieno.orchestrator.runs.simulation.simulated_gradient_computation import TaskLearner
from ripieno.orchestrator.runs.simulation.simulated_training_run import run_virtually
from ripieno.orchestrator.runtime.workers.in_process_task_loading import LocalTask
from ripieno.orchestrator.runtime.workers.worker_launch import open_remote_pool
from ripieno.orchestrator.spec import Spec

MBIT_PER_S = (1000, 40, 20, 10)
INNER = {"adamw": {"name": "adamw", "lr": 0.001}, "sgd": {"name": "sgd", "lr": 0.05}}
LOCAL_STEPS = (10, 30)
WORKERS = 4


class Steps(list[float]):
    """An observer that records the time of each outer step."""

    def observe(self, batch: EventBatch, actions: Actions) -> None:
        self.extend(batch.now_s for row in actions.rows if "waited_for" in row.metrics)


def measure(*, quick: bool, part: str = "") -> Report:
    """Run "links", "accuracy", or both (""). `quick` uses half the rounds and two seeds."""
    report = Report("overlap", {"quick": quick, "part": part})
    if part != "accuracy":
        report.rows.extend(_links(epochs=1 if quick else 2))
    if part != "links":
        report.rows.extend(_accuracies(epochs=2 if quick else 4, seeds=2 if quick else 5))
    return report


def _links(epochs: int) -> Iterator[dict[str, Any]]:
    for speed in MBIT_PER_S:
        row: dict[str, Any] = {"Mbit/s": speed}
        for name, overlap in (("a round, s", False), ("with overlap", True)):
            took_s = _rounds_s(speed, epochs, overlap)
            row |= {name: median(took_s), f"{name}: from": min(took_s), f"{name}: to": max(took_s)}
        yield {**row, "times faster": row["a round, s"] / row["with overlap"]}


def _rounds_s(mbit_per_s: float, epochs: int, overlap: bool) -> Sequence[float]:
    """Return the duration of each round except the first and the shorter last one."""
    train = {"workers": 2, "batch_size": 8, "local_steps": 10, "optimizer": INNER["sgd"], "quorum": "full"}
    with TemporaryDirectory() as state:
        spec = _spec("overlap.task:Paced", {**train, "epochs": epochs, "overlap": overlap}, state=state)
        open_pool, steps = (
            partial(open_remote_pool, launcher=SlowLinkLauncher(mbit_per_s * 1e6 / 8), host=HOST),
            Steps(),
        )
        outcome = start(spec, open_pool=open_pool, observers=[steps])
    assert outcome.outcome == "done", outcome.reason
    return [after - before for before, after in pairwise(steps[:-1])]


def _accuracies(epochs: int, seeds: int) -> Iterator[dict[str, Any]]:
    for name, optimizer in INNER.items():
        for steps in LOCAL_STEPS:
            train = {"workers": WORKERS, "epochs": epochs, "optimizer": optimizer, "local_steps": steps}
            plain, overlapped = (
                [_accuracy({**train, "overlap": overlap}, seed) for seed in range(seeds)] for overlap in (False, True)
            )
            drops = [one - other for one, other in zip(plain, overlapped, strict=True)]
            yield {
                "inner": name,
                "local steps": steps,
                "accuracy %": fmean(plain),
                "with overlap": fmean(overlapped),
                "points lost": fmean(drops),
                "± standard error": stdev(drops) / seeds**0.5,
            }


def _accuracy(train: dict[str, Any], seed: int) -> float:
    spec = _spec("local_sgd.task:MLP", train, seed=seed)
    virtual_run = run_virtually(spec, TaskLearner(LocalTask(spec), WORKERS), latency=Latency(), faults=Faults())
    assert virtual_run.finished, virtual_run.failed
    return 100 * virtual_run.metrics["test_accuracy"]


def _spec(task: str, train: dict[str, Any], **extra: Any) -> Spec:
    train = {**train, "evaluate_every": {"rounds": 10**9}}
    return Spec.model_validate({"task": f"benchmarks.{task}", "train": train, "tracking": {"enabled": False}, **extra})

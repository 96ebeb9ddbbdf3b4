"""Runs for tracking tests: a small real one on the virtual pool, and any number of synthetic rounds."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Mapping
from functools import cache
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import TypeAlias

from mlflow import MlflowClient
from mlflow.entities import Run

from ripieno.orchestrator.engine.components import make_quorum
from ripieno.orchestrator.engine.core import Core
from ripieno.orchestrator.engine.core.messages import Actions, ClosedRound, EventBatch, Json, Ref, Row, Work
from ripieno.orchestrator.engine.journal.records import Started
from ripieno.orchestrator.engine.worker_pools.latency_models import Constant, Latency, ShiftedExponential
from ripieno.orchestrator.engine.worker_pools.simulated_pool import Faults, VirtualPool
from ripieno.orchestrator.tracking import Tracker
from ripieno.orchestrator.tracking.metrics_from_events import EntrySampler, Point, make_points
from ripieno.orchestrator.tracking.name_sanitizing import SYSTEM
from ripieno.orchestrator.train.strategy import SyncTraining, SyncTrainingSettings

History: TypeAlias = list[tuple[EventBatch, Actions]]
STARTED_MS = 1_700_000_000_000
SPEC: Json = {
    "task": "a:B",
    "train": {"quorum": {"static": {"k": 3}}, "optimizer": {"name": "sgd", "lr": 0.05}},
    "storage": "s3://key:secret@bucket",
}
SAMPLES = {"train_samples": 240.0, "validation_samples": 500.0, "test_samples": 700.0}


def started(run: str = "r-1") -> Started:
    code = "0.1.0 0123456789abcdef0123456789abcdef01234567-dirty"
    return Started(run, SPEC, "5bec", code, {"machine": "x86_64", "torch": "2.13"}, 7, "2023-11-14T22:13:20+00:00")


def answer(work: Work) -> tuple[Mapping[str, Ref], Mapping[str, float]]:
    """Return plausible metrics and dangling references for any work item of `SyncTraining`."""
    outputs, metrics = {
        "init": (("weights", "optimizer"), SAMPLES),
        "gradient": (("gradient",), {"loss": 1 / (1 + work.round), "norm2": 1.0, "samples": 10.0}),
        "aggregate": (("weights", "optimizer"), {"norm2": 1.0, "learning_rate": 0.1}),
        "evaluate": ((), {"loss": 0.1, "accuracy": 0.9, "samples": 10.0}),
    }[work.kind]
    return {name: Ref(f"{work.id}.{name}") for name in outputs}, metrics


@cache
def training(seed: int, faulty: bool) -> History:
    """Simulate a `SyncTraining` run with a straggler. `faulty` adds crashes and lost and duplicate results."""
    settings = SyncTrainingSettings(
        batch_size=10, epochs=2, optimizer={"name": "sgd", "lr": 0.2}, evaluate_every={"rounds": 5}
    )
    core = Core(SyncTraining(settings), make_quorum("static", k=3), seed=seed)
    latency = Latency(ShiftedExponential(0.7), factors={3: 5.0}, by_kind={"aggregate": Constant(0.01)})
    faults = Faults(crash=0.05, back_s=1.5, lost=0.01, lost_after_s=4.0, duplicate=0.1) if faulty else Faults()
    pool = VirtualPool(4, answer, seed=seed, latency=latency, faults=faults)
    history: list[tuple[EventBatch, Actions]] = []
    while not core.finished:
        batch = pool.wait(core.deadline_s)
        actions = core.handle(batch)
        pool.cancel(actions.cancel)
        pool.submit(actions.submit)
        history.append((batch, actions))
    return history


def plain_rounds(first: int, last: int) -> History:
    """Return rounds `first` to `last`, ten per second, each as one event batch with one metric."""
    return [
        (
            EventBatch(step / 10, ()),
            Actions([], [], rows=[Row(step, {"loss": 1 / step})]),
        )
        for step in range(first, last + 1)
    ]


def track(tracker: Tracker, history: History) -> None:
    """Pass the whole history to the tracker, as the engine does."""
    for batch, actions in history:
        tracker.observe(batch, actions)


def expected_points(history: History) -> Iterator[Point]:
    """Return the metric points that MLflow should have for this history."""
    gleaner = EntrySampler()
    for batch, actions in history:
        entry = gleaner.sample_entry(batch, actions)
        if entry is not None:
            yield from make_points(entry, STARTED_MS)


def stored_points(client: MlflowClient, run_id: str) -> list[Point]:
    """Return the run's metric points in MLflow, sorted and without system metrics."""
    keys = [key for key in client.get_run(run_id).data.metrics if not key.startswith(SYSTEM)]
    return sorted(
        Point(metric.key, metric.value, metric.timestamp, metric.step)
        for key in keys
        for metric in client.get_metric_history(run_id, key)
    )


def sqlite_uri(folder: Path) -> str:
    """Return the URI of the default MLflow database for this folder, creating an empty one if necessary."""
    file = folder / "mlflow.db"
    if not file.exists():
        file.write_bytes(_database())
    return f"sqlite:///{file}"


@cache
def _database() -> bytes:
    """Return an empty database. Cached, because MLflow takes seconds to create one."""
    with TemporaryDirectory() as folder:
        MlflowClient(f"sqlite:///{folder}/mlflow.db").search_experiments()
        return Path(folder, "mlflow.db").read_bytes()


def closed_round(number: int, opened_s: float, closed_s: float) -> ClosedRound:
    """Return a round that closed with three of four results."""
    return ClosedRound(number, opened_s, closed_s, closed_s, wait_for=3, eligible=4, present=4, arrived=3)


def only_run(client: MlflowClient, experiment: str) -> Run:
    """Return the only run of an experiment."""
    found = client.get_experiment_by_name(experiment)
    assert found is not None
    (run,) = client.search_runs([found.experiment_id])
    return run


def until[T](condition: Callable[[], T], timeout_s: float) -> T:
    """Poll until the condition is true, and return its value."""
    deadline_s = time.monotonic() + timeout_s
    while not (given := condition()):
        assert time.monotonic() < deadline_s, f"not within {timeout_s:g} s"
        time.sleep(0.05)
    return given

"""Complete runs of the digits task on in-process pools."""

from __future__ import annotations

from itertools import count
from pathlib import Path
from typing import Any

from ripieno.cluster.shared_memory import SharedFolder
from ripieno.orchestrator.engine.core.engine_interfaces import Pool
from ripieno.orchestrator.engine.core.messages import Actions, EventBatch
from ripieno.orchestrator.engine.journal.records import Started
from ripieno.orchestrator.engine.tensor_store.shared_memory_store import SharedValues
from ripieno.orchestrator.engine.worker_pools.executor_interface import Execute
from ripieno.orchestrator.engine.worker_pools.in_process_pool import InlinePool
from ripieno.orchestrator.engine.worker_pools.latency_models import Constant, Latency, ShiftedExponential
from ripieno.orchestrator.engine.worker_pools.simulated_pool import Faults, VirtualPool
from ripieno.orchestrator.runtime.workers.in_process_task_loading import LocalTask
from ripieno.orchestrator.runtime.workers.worker_launch import OpenPool
from ripieno.orchestrator.spec import Spec


def digits_spec(state: Path, **train: Any) -> Spec:
    """Return an untracked spec for two epochs of the digits on four workers. `train` overrides its options."""
    settings: dict[str, Any] = {
        "workers": 4,
        "batch_size": 50,
        "quorum": "full",
        "epochs": 2,
        "optimizer": {"name": "sgd", "lr": 0.1, "momentum": 0.9},
        **train,
    }
    return Spec.model_validate(
        {
            "task": "tests.support.digits_task:Digits",
            "train": settings,
            "state": str(state),
            "tracking": {"enabled": False},
        }
    )


def make_deterministic_pool(workers: int, execute: Execute) -> Pool:
    """Return a pool in which all work takes equally long, so that time-based quorums are deterministic."""
    return InlinePool(workers, execute, clock=count(0.0, 0.001).__next__)


def open_inline_pool(started: Started, spec: Spec, values: SharedFolder) -> Pool:
    return make_deterministic_pool(
        spec.section.max_worker_count, LocalTask(spec, started.paths).execute(SharedValues(values))
    )


def make_virtual_opener(faults: Faults | None = None) -> OpenPool:
    """Return an opener of a simulated pool in which one worker is five times slower."""
    latency = Latency(
        ShiftedExponential(0.7),
        factors={3: 5.0},
        by_kind={"aggregate": Constant(0.01), "evaluate": Constant(0.05), "init": Constant(0.1)},
    )

    def open_pool(started: Started, spec: Spec, values: SharedFolder) -> Pool:
        execute = LocalTask(spec, started.paths).execute(SharedValues(values))
        workers, slots = spec.section.max_worker_count, spec.section.slots
        return VirtualPool(workers, execute, seed=spec.seed, latency=latency, faults=faults, slots=slots)

    return open_pool


class StopAfter:
    """Requests a stop after this many event batches, as a signal would."""

    def __init__(self, batches: int) -> None:
        self.left = batches

    def __call__(self) -> bool:
        return self.left <= 0

    def notify(self, callback: object) -> None:
        pass

    def observe(self, batch: EventBatch, actions: Actions) -> None:
        self.left -= 1

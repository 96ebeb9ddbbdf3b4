"""Executors of simulated work items: the noisy quadratic model, or the real task."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Mapping, Set
from math import ceil
from statistics import NormalDist, fmean
from typing import Any, Protocol, TypeAlias

from ripieno.orchestrator.core.event_and_action_types import Ref, Row, Work
from ripieno.orchestrator.simulation.noisy_quadratic_model import Curve
from ripieno.orchestrator.tensor_store.in_process_store import MemoryValues
from ripieno.orchestrator.worker_pools.latency_models import MIN_UNIFORM, hash_to_uniform
from ripieno.orchestrator.workers.in_process_task_loading import LocalTask
from ripieno.trainers.optimizing.lr_schedules import Schedule

Answer: TypeAlias = tuple[Mapping[str, Ref], Mapping[str, float]]

NORMAL = NormalDist()
OUTPUTS: Mapping[str, tuple[str, ...]] = {
    "init": ("weights", "optimizer"),
    "gradient": ("gradient",),
    "aggregate": ("weights", "optimizer", "mean", "average"),
}


class Learner(Protocol):
    """Executes work items. `loss` is the training loss after a row's step; `keep` frees values after a round."""

    def execute(self, work: Work) -> Answer: ...

    def loss(self, row: Row) -> float: ...

    def keep(self, get_live_refs: Callable[[], Set[Ref]]) -> None: ...


class QuadraticLearner:
    """Returns the curve's metrics without computing anything. Loss noise is seeded by (seed, work id).

    `init` holds the metrics of the real init work item, and `batch_size` is per gradient. `loss` returns the expected
    loss, without noise.
    """

    def __init__(self, curve: Curve, init: Mapping[str, float], *, batch_size: int, seed: int) -> None:
        self._curve, self._init, self._batch_size, self._seed = curve, init, batch_size, seed
        self._descent = curve.descent()
        self._schedule: Schedule | None = None

    def loss(self, row: Row) -> float:
        return self._descent.loss

    def keep(self, get_live_refs: Callable[[], Set[Ref]]) -> None:
        """Do nothing: this learner stores no values."""

    def execute(self, work: Work) -> Answer:
        outputs = {name: Ref(f"{work.id}.{name}") for name in OUTPUTS.get(work.kind, ())}
        return outputs, self._compute_metrics(work)

    def _compute_metrics(self, work: Work) -> Mapping[str, float]:
        params: Mapping[str, Any] = work.params
        match work.kind:
            case "init":
                return self._init
            case "gradient":
                return self._compute_gradient(work.id, params["block"], params["batch_size"])
            case "aggregate":
                return self._aggregate(params)
            case "range_test":
                k = params["batch_size"] // self._batch_size
                return {"knee": self._descent.best_rate(k) / self._curve.reach}
            case _:
                return {"loss": self._descent.loss, "samples": float(params["count"])}

    def _compute_gradient(self, work_id: int, block: int, batch_size: int) -> Mapping[str, float]:
        normal = NORMAL.inv_cdf(max(hash_to_uniform(self._seed, work_id, 11), MIN_UNIFORM))
        left = self._init["train_samples"] - block * batch_size
        # a single leftover sample joins the last block
        samples = left if left <= batch_size + (batch_size > 1) else batch_size
        loss = self._descent.loss * max(1 + self._curve.loss_spread * normal, 0.0)
        return {"loss": loss, "norm2": self._descent.gradient_norm2 + self._curve.variance, "samples": float(samples)}

    def _aggregate(self, params: Mapping[str, Any]) -> Mapping[str, float]:
        learning_rate = self._get_learning_rate(params)
        effective = learning_rate * self._curve.reach
        statistics = self._descent.step(effective, len(params["gradients"]))
        return {**statistics._asdict(), "learning_rate": learning_rate, "effective_learning_rate": effective}

    def _get_learning_rate(self, params: Mapping[str, Any]) -> float:
        lr = float(params["optimizer"]["lr"])
        if (scheduled := params.get("scheduled")) is not None:
            self._schedule = self._schedule or Schedule(scheduled["schedule"], params["optimizer"])
            lr = float(self._schedule.at(scheduled["count"]).get("lr", lr))
        return lr * float(params["lr_factor"])


class TaskLearner:
    """Runs the real task in this process. `loss` is the mean over the latest `workers` gradients."""

    def __init__(self, local: LocalTask, workers: int) -> None:
        self._values = MemoryValues()
        self._losses: deque[float] = deque(maxlen=workers)
        self._execute = local.execute(self._values)
        self._alive: set[Ref] = set()

    def execute(self, work: Work) -> Answer:
        outputs, metrics = self._execute(work)
        self._alive.update(outputs.values())
        return outputs, metrics

    def loss(self, row: Row) -> float:
        self._losses.extend([row.metrics["loss"]] * ceil(row.metrics["waited_for"]))
        return fmean(self._losses)

    def keep(self, get_live_refs: Callable[[], Set[Ref]]) -> None:
        needed = get_live_refs()
        self._values.release(self._alive - needed)
        self._alive &= needed

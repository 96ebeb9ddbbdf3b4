"""Executors of simulated work items: the noisy quadratic model, or the real task."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Collection, Mapping, Set
from copy import copy
from math import ceil
from statistics import NormalDist, fmean
from typing import Any, Protocol, TypeAlias

import numpy as np

from ripieno.orchestrator.engine.core.messages import RESIDENT, Ref, Row, Work, make_resident_ref
from ripieno.orchestrator.engine.tensor_store.in_process_store import MemoryValues
from ripieno.orchestrator.engine.worker_pools.latency_models import MIN_UNIFORM, hash_to_uniform
from ripieno.orchestrator.runs.simulation.noisy_quadratic_model import Curve
from ripieno.orchestrator.runs.simulation.virtual_lease import REPLICA, Store
from ripieno.orchestrator.runtime.workers.in_process_task_loading import LocalTask
from ripieno.trainers.model_execution_options import CONFIGURED
from ripieno.trainers.optimizing.lr_schedules import Schedule
from ripieno.trainers.tensors.safetensors_encoding import Tensors

Answer: TypeAlias = tuple[Mapping[str, Ref], Mapping[str, float]]

NORMAL = NormalDist()
OUTPUTS: Mapping[str, tuple[str, ...]] = {
    "init": ("weights", "optimizer"),
    "gradient": ("gradient",),
    "aggregate": ("weights", "optimizer", "mean", "average"),
    "load": ("resident_weights", "resident_state"),
    "step": ("resident_weights", "resident_state"),
}


class Learner(Protocol):
    """Executes work items. `loss` is the training loss after a row's step; `keep` frees values after a round."""

    @property
    def values(self) -> Store: ...

    def execute(self, work: Work) -> Answer: ...

    def loss(self, row: Row) -> float: ...

    def keep(self, get_live_refs: Callable[[], Set[Ref]]) -> None: ...


class NoValues:
    """The store of a learner that computes no tensors."""

    def put(self, ref: Ref, value: Tensors) -> None:
        """Do nothing."""

    def get(self, ref: Ref) -> Tensors:
        return {}

    def release(self, refs: Collection[Ref]) -> None:
        """Do nothing."""


class QuadraticLearner:
    """Returns the curve's metrics without computing anything. Loss noise is seeded by (seed, work id).

    `init` holds the metrics of the real init work item, and `batch_size` is per gradient. `loss` returns the expected
    loss, without noise, and must be called for each step in order.

    A lease takes steps before it reports them, and they may be lost. So the descent after each of them is kept until
    `loss` has been called for the next.
    """

    def __init__(self, curve: Curve, init: Mapping[str, float], *, batch_size: int, seed: int) -> None:
        self._curve, self._init, self._batch_size, self._seed = curve, init, batch_size, seed
        self.values = NoValues()
        self._descent = curve.descent()  # after the latest step
        self._descents = {0: self._descent}  # by version, from the latest one that was reported
        self._reported = 0
        self._schedule: Schedule | None = None

    def loss(self, row: Row) -> float:
        del self._descents[self._reported]
        self._reported = row.step
        return self._descents[row.step].loss

    def keep(self, get_live_refs: Callable[[], Set[Ref]]) -> None:
        """Do nothing: this learner stores no values."""

    def execute(self, work: Work) -> Answer:
        names = _list_exported(work.params) if work.kind == "export" else OUTPUTS.get(work.kind, ())
        return {name: Ref(f"{work.id}.{name}") for name in names}, self._compute_metrics(work)

    def _compute_metrics(self, work: Work) -> Mapping[str, float]:
        params: Mapping[str, Any] = work.params
        match work.kind:
            case "init":
                return self._init
            case "gradient":
                if RESIDENT in params:
                    self._descent = self._descents[max(params[RESIDENT]["version"], self._reported)]
                return self._compute_gradient(work.id, params["block"], params["batch_size"])
            case "aggregate":
                return self._step(self._reported, params)
            case "step":
                is_repeated = params["version"] < self._reported
                return {"checksum": 0.0} if is_repeated else {**self._step(params["version"], params), "checksum": 0.0}
            case "range_test":
                k = params["batch_size"] // self._batch_size
                return {"knee": self._descent.best_rate(k) / self._curve.reach}
            case _ if "count" in params:  # an evaluation
                return {"loss": self._descent.loss, "samples": float(params["count"])}
            case _:
                return {}

    def _compute_gradient(self, work_id: int, block: int, batch_size: int) -> Mapping[str, float]:
        normal = NORMAL.inv_cdf(max(hash_to_uniform(self._seed, work_id, 11), MIN_UNIFORM))
        left = self._init["train_samples"] - block * batch_size
        # a single leftover sample joins the last block
        samples = left if left <= batch_size + (batch_size > 1) else batch_size
        loss = self._descent.loss * max(1 + self._curve.loss_spread * normal, 0.0)
        return {"loss": loss, "norm2": self._descent.gradient_norm2 + self._curve.variance, "samples": float(samples)}

    def _step(self, version: int, params: Mapping[str, Any]) -> Mapping[str, float]:
        learning_rate = self._get_learning_rate(params)
        effective = learning_rate * self._curve.reach
        self._descent = self._descents[version + 1] = copy(self._descents[version])
        with np.errstate(over="ignore", invalid="ignore"):  # a lease goes on after the loss has diverged
            statistics = self._descent.step(effective, len(params["samples"]))
        return {**statistics._asdict(), "learning_rate": learning_rate, "effective_learning_rate": effective}

    def _get_learning_rate(self, params: Mapping[str, Any]) -> float:
        lr = float(params["optimizer"]["lr"])
        if (scheduled := params.get("scheduled")) is not None and scheduled["schedule"]["name"] != CONFIGURED:
            self._schedule = self._schedule or Schedule(scheduled["schedule"], params["optimizer"])
            lr = float(self._schedule.at(scheduled["count"]).get("lr", lr))
        return lr * float(params["lr_factor"])


def _list_exported(params: Mapping[str, Any]) -> list[str]:
    return list(params.get("parts", ["shard"]))


class TrackedValues(MemoryValues):
    """A store that knows its references."""

    def __init__(self) -> None:
        super().__init__()
        self.refs: set[Ref] = set()

    def put(self, ref: Ref, value: Tensors) -> None:
        super().put(ref, value)
        self.refs.add(ref)

    def release(self, refs: Collection[Ref]) -> None:
        super().release(refs)
        self.refs.difference_update(refs)


class TaskLearner:
    """Runs the real task in this process. `loss` is the mean over the latest `workers` gradients."""

    def __init__(self, local: LocalTask, workers: int) -> None:
        self.values = TrackedValues()
        self._losses: deque[float] = deque(maxlen=workers)
        self._execute = local.execute(self.values)
        self._stepped: tuple[Mapping[str, Ref], Answer] | None = None  # the inputs and answer of the latest step

    def execute(self, work: Work) -> Answer:
        return self._step(work) if work.kind == "step" else self._execute(work)

    def _step(self, work: Work) -> Answer:
        """Step the whole replica. All members repeat a logged step, but only the first computes it."""
        if self._stepped is not None:
            inputs, (outputs, metrics) = self._stepped
            if inputs == work.inputs and self.values.refs.issuperset(outputs.values()):
                copies = {f"{RESIDENT}_{part}": make_resident_ref(work.id, part) for part in REPLICA}
                for name, ref in copies.items():
                    self.values.put(ref, self.values.get(outputs[name]))
                return copies, metrics
        answer = self._execute(work._replace(params={**work.params, "rank": 0, "size": 1, "carries_previous": True}))
        self._stepped = dict(work.inputs), answer
        return answer

    def loss(self, row: Row) -> float:
        self._losses.extend([row.metrics["loss"]] * ceil(row.metrics["waited_for"]))
        return fmean(self._losses)

    def keep(self, get_live_refs: Callable[[], Set[Ref]]) -> None:
        self.values.release(self.values.refs - get_live_refs())

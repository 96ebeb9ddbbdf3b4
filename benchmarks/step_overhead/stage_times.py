"""A breakdown of step time, from timestamps taken in the workers and around the pool.

The critical path is the last gradient to arrive, followed by the aggregate. Timestamps slow a run down, so the stages
show proportions only, and the runs compared with DDP have none.
"""

from __future__ import annotations

import statistics
import time
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from functools import wraps
from typing import Any, TypeVar

from ripieno.cluster.worker_connections import WorkerSession
from ripieno.orchestrator.core.engine_interfaces import Pool
from ripieno.orchestrator.core.event_and_action_types import Actions, Assignment, EventBatch, Ref, Result, Work
from ripieno.orchestrator.worker_pools.executor_interface import Execute
from ripieno.orchestrator.workers.worker_main_loop import WorkerSettings, prepare, work_for_engine

T = TypeVar("T")

ENTRY = "benchmarks.step_overhead.stage_times:serve"

STAGES = (
    "assignment out",
    "weights in",
    "forward/backward",
    "gradient out",
    "result in",
    "engine + journal",
    "aggregate",
    "sweep",
)
"""The stages of a step. The sweep of unused values runs after the next dispatch, off the critical path."""


def serve(argument: str) -> None:
    """Run a worker that adds timestamps to its results."""
    from ripieno.trainers.models.flat_parameters import FlatModel
    from ripieno.trainers.training.training_step import TrainingStep

    settings = WorkerSettings.from_json(argument)
    assert settings.training is not None
    stamps: dict[str, float] = {}

    def stamped(name: str, function: Callable[..., T]) -> Callable[..., T]:
        @wraps(function)
        def call(*args: Any, **options: Any) -> T:
            result = function(*args, **options)
            stamps[name] = time.monotonic()
            return result

        return call

    FlatModel.load = stamped("loaded", FlatModel.load)  # type: ignore[method-assign]
    TrainingStep.compute_gradient = stamped("computed", TrainingStep.compute_gradient)  # type: ignore[method-assign]
    make_execute = prepare(settings.training, settings.role)

    def make(session: WorkerSession) -> Execute:
        execute = make_execute(session)

        def timed(work: Work) -> tuple[Mapping[str, Ref], Mapping[str, float]]:
            stamps.clear()
            begun_s = time.monotonic()
            outputs, metrics = execute(work)
            return outputs, {**metrics, "begun": begun_s, **stamps, "done": time.monotonic()}

        return timed

    work_for_engine(settings, make)


class Trace:
    """An observer and pool wrapper that records the stages of each step, in ms."""

    def __init__(self) -> None:
        self._given_s: dict[int, float] = {}
        self._woke_s = self._submitted_s = 0.0
        self._ways: dict[str, list[float]] = defaultdict(list)
        self._last: dict[str, float] = {}

    def around(self, pool: Pool) -> Pool:
        return _Stamping(pool, self)

    def mark_batch(self) -> None:
        self._woke_s = time.monotonic()

    def submitting(self, assignments: Sequence[Assignment]) -> None:
        self._submitted_s = time.monotonic()
        self._given_s.update((assignment.work.id, self._submitted_s) for assignment in assignments)

    def submitted(self) -> None:
        self._submitted_s = time.monotonic()

    def observe(self, batch: EventBatch, actions: Actions) -> None:
        for event in batch.events:
            if type(event) is Result and "begun" in event.metrics:
                self._result(event)
        self._last["sweep"] = self._last.get("sweep", 0.0) + time.monotonic() - self._submitted_s

    def stages_ms(self, first: int) -> Mapping[str, float]:
        """Return each stage's median over the steps from `first` on."""
        return {stage: statistics.median(self._ways[stage][first:]) * 1e3 for stage in STAGES}

    def _result(self, result: Result) -> None:
        stamps, last = result.metrics, self._last
        out_s = stamps["begun"] - self._given_s.pop(result.work_id)
        in_s = self._woke_s - stamps["done"]
        engine_s = self._submitted_s - self._woke_s
        if "computed" in stamps:  # a gradient; only a step's last one is kept
            last.update(
                {
                    "assignment out": out_s,
                    "weights in": stamps["loaded"] - stamps["begun"],
                    "forward/backward": stamps["computed"] - stamps["loaded"],
                    "gradient out": stamps["done"] - stamps["computed"],
                    "result in": in_s,
                    "engine + journal": engine_s,
                }
            )
        elif "assignment out" in last:
            last["assignment out"] += out_s
            last["result in"] += in_s
            last["engine + journal"] += engine_s
            last["aggregate"] = stamps["done"] - stamps["begun"]
            for stage in STAGES:
                self._ways[stage].append(last.get(stage, 0.0))
            last.clear()


class _Stamping:
    def __init__(self, pool: Pool, trace: Trace) -> None:
        self._pool, self._trace = pool, trace

    def wait(self, deadline_s: float | None) -> EventBatch:
        batch = self._pool.wait(deadline_s)
        self._trace.mark_batch()
        return batch

    def submit(self, assignments: Sequence[Assignment]) -> None:
        self._trace.submitting(assignments)
        self._pool.submit(assignments)
        self._trace.submitted()

    def __getattr__(self, name: str) -> Any:
        return getattr(self._pool, name)

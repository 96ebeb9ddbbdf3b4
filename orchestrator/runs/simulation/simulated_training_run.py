"""One simulated run with one quorum, on the virtual clock."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import partial
from itertools import pairwise
from math import inf, isfinite
from typing import NamedTuple

from ripieno.orchestrator.engine.core.messages import WORKER, Actions, Counts, EventBatch, GradientTimes, Result
from ripieno.orchestrator.engine.tensor_store.garbage_collection_roots import find_live_refs
from ripieno.orchestrator.engine.worker_pools.event_loop import run_event_loop
from ripieno.orchestrator.engine.worker_pools.latency_models import Latency
from ripieno.orchestrator.engine.worker_pools.simulated_pool import Faults, VirtualPool
from ripieno.orchestrator.errors import RunFailed
from ripieno.orchestrator.runs.simulation.leasing_pool import LeasingPool
from ripieno.orchestrator.runs.simulation.simulated_gradient_computation import Learner
from ripieno.orchestrator.runs.state_machine_factory import build_core
from ripieno.orchestrator.spec import Spec

LEASE_GRADIENTS = 4096
MIN_LEASE_STEPS = 4
"""The length of a simulated lease. A longer one costs less per step, but overshoots `max_results` by more."""


class Leases(NamedTuple):
    """The facts that simulated leases need; see `LeasingPool`."""

    gradient_bytes: float
    backward_share: float


class Point(NamedTuple):
    """A simulated run at the end of a round.

    Attributes:
        now_s: Virtual time.
        k: Number of results that the round waited for.
        epoch: Epochs done.
        loss: Training loss.
    """

    now_s: float
    k: int
    epoch: float
    loss: float


@dataclass(slots=True)
class VirtualRun:
    """The record of one simulated run.

    Attributes:
        points: One per round.
        finished: True if the run reached the end of the spec, at `now_s`.
        useful: Gradients used in a step.
        answered: All gradients that ended, including failed ones.
        useful_s: Total round-trip time of the used gradients.
        metrics: Metrics of the last evaluation.
        failed: Reason for failure, or "".
    """

    points: list[Point] = field(default_factory=list)
    finished: bool = False
    now_s: float = 0.0
    useful: int = 0
    answered: int = 0
    useful_s: float = 0.0
    samples: float = 0.0
    metrics: dict[str, float] = field(default_factory=dict)
    failed: str = ""

    def reached_s(self, loss: float) -> float | None:
        """Return when the training loss first reached `loss`, interpolated between rounds; None if never."""
        if self.points and self.points[0].loss <= loss:
            return self.points[0].now_s
        for before, after in pairwise(self.points):
            if after.loss <= loss:
                share = (before.loss - loss) / (before.loss - after.loss) if isfinite(before.loss) else 1.0
                return before.now_s + share * (after.now_s - before.now_s)
        return None


def run_virtually(
    spec: Spec,
    learner: Learner,
    *,
    latency: Latency,
    faults: Faults,
    leases: Leases | None = None,
    max_results: float = inf,
    progress: Callable[[float], None] = lambda share: None,
) -> VirtualRun:
    """Run the spec on the virtual pool.

    Args:
        leases: Lets the workers accept leases, which the engine grants if the spec's exchange is collective.
        max_results: Stop after this many gradient results.
        progress: Called with the fraction of epochs done.
    Cost: 20 µs per result, or twice that under a lease, plus the cost of the quorum and the learner.
    """
    assert spec.train is not None
    epochs = spec.train.epochs
    core = build_core(spec, ready=True)
    pool = _open_pool(spec, learner, latency, faults, leases)
    simulated = VirtualRun()
    try:
        for batch, actions in run_event_loop(core, pool):
            _record_actions(simulated, batch, actions, learner)
            if not actions.closed:
                if leases and not simulated.points and simulated.answered > max_results:
                    simulated.failed = "a worker failed in every step"
                    break
                continue
            learner.keep(partial(find_live_refs, core))
            progress(
                min(max(_get_epoch(simulated) / epochs, len(simulated.points) / (spec.train.max_steps or inf)), 1.0)
            )
            if simulated.points and not isfinite(simulated.points[-1].loss):
                simulated.failed = "the loss diverged"
                break
            if simulated.answered > max_results:
                break
    except RunFailed as failed:
        simulated.failed = failed.reason
    simulated.finished = core.finished
    return simulated


def _open_pool(spec: Spec, learner: Learner, latency: Latency, faults: Faults, leases: Leases | None) -> VirtualPool:
    assert spec.train is not None
    workers = spec.train.max_worker_count
    if leases is None:
        slots = spec.train.slots
        return VirtualPool(workers, learner.execute, seed=spec.seed, latency=latency, faults=faults, slots=slots)
    return LeasingPool(
        workers,
        learner.execute,
        learner.values,
        seed=spec.seed,
        latency=latency,
        faults=faults,
        backward_share=leases.backward_share,
        gradient_bytes=leases.gradient_bytes,
        shares_replica=True,
        lease_steps=max(LEASE_GRADIENTS // spec.train.max_results, MIN_LEASE_STEPS),
        holds_slots=False,
    )


def _record_actions(simulated: VirtualRun, batch: EventBatch, actions: Actions, learner: Learner) -> None:
    simulated.now_s = batch.now_s
    simulated.answered += sum(isinstance(event, Result) and _is_gradient_result(event) for event in batch.events)
    for completed in actions.completed:
        if completed.work.counts is Counts.QUORUM and completed.result.failure is None:
            simulated.useful += 1
            simulated.useful_s += completed.result.received_s - completed.dispatched_s
    for times in actions.leased:
        simulated.answered += times.gradients
        if not times.is_late:
            simulated.useful += times.gradients
            simulated.useful_s += times.total_s + _estimate_backward_s(times)
    for time_s, row in actions.time_rows(batch.now_s):
        if "waited_for" in row.metrics:
            metrics = row.metrics
            point = Point(time_s, int(metrics["waited_for"]), metrics["epoch"], learner.loss(row))
            simulated.points.append(point)
            simulated.samples += metrics["samples"]
            if not isfinite(point.loss):
                return
        else:
            simulated.metrics |= row.metrics


def _estimate_backward_s(times: GradientTimes) -> float:
    """Return the time that these gradients took after they were counted. The record has only that of the last."""
    return times.total_s * times.backward_s / times.duration_s if times.duration_s else 0.0


def _is_gradient_result(result: Result) -> bool:
    failed = result.failure is not None and result.worker.startswith(WORKER)
    return failed or ("norm2" in result.metrics and "learning_rate" not in result.metrics)


def _get_epoch(simulated: VirtualRun) -> float:
    return simulated.points[-1].epoch if simulated.points else 0.0


def subsample_points(points: Sequence[Point], limit: int) -> Sequence[Point]:
    """Subsample the points evenly, keeping the last."""
    stride = -(-len(points) // limit)
    return [*points[:-1:stride], *points[-1:]] if points else points

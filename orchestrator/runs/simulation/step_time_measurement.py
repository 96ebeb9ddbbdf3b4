"""A probe: a few real steps in this process, to measure gradient times and statistics."""

from __future__ import annotations

from dataclasses import dataclass, field
from functools import partial
from statistics import median
from time import perf_counter

from ripieno.orchestrator.engine.components import make_quorum
from ripieno.orchestrator.engine.core.messages import Work
from ripieno.orchestrator.engine.tensor_store.garbage_collection_roots import find_live_refs
from ripieno.orchestrator.engine.worker_pools.event_loop import run_event_loop
from ripieno.orchestrator.engine.worker_pools.executor_interface import WorkFailed
from ripieno.orchestrator.engine.worker_pools.latency_models import Latency
from ripieno.orchestrator.engine.worker_pools.simulated_pool import VirtualPool
from ripieno.orchestrator.errors import RunFailed
from ripieno.orchestrator.runs.simulation.recorded_step_metrics import StepRecorder
from ripieno.orchestrator.runs.simulation.simulated_gradient_computation import Answer, TaskLearner
from ripieno.orchestrator.runs.state_machine_factory import build_core
from ripieno.orchestrator.runtime.workers.in_process_task_loading import LocalTask
from ripieno.orchestrator.spec import Quorum, Spec
from ripieno.orchestrator.spec.shared_sections import EveryRounds
from ripieno.orchestrator.spec.specs_for_simulation import replace_train_options, strip_metric_options

STEPS, GRADIENTS = 12, 8
"""Steps of a probe, and gradients per step."""


@dataclass(slots=True)
class Probe:
    """The observed steps, and the seconds of each work item by kind, on this machine with the spec's `threads`."""

    watch: StepRecorder = field(default_factory=StepRecorder)
    elapsed_s: dict[str, list[float]] = field(default_factory=dict)

    def seconds(self, kind: str) -> float:
        """Return the median time, which ignores warm-up."""
        return median(self.elapsed_s[kind])


def run_probe(spec: Spec, local: LocalTask) -> Probe:
    """Run the first steps of a `train` spec at its own learning rate, waiting for all of 8 workers.

    Raises:
        RunFailed: The task's gradients fail or are not finite.
    Cost: 96 gradients.
    """
    found, learner = Probe(), TaskLearner(local, GRADIENTS)

    def execute_timed(work: Work) -> Answer:
        start_s = perf_counter()
        try:
            return learner.execute(work)
        except WorkFailed as error:  # a retry would fail the same way
            raise RunFailed(f"{work.kind}: {error.failure.message}", traceback=error.failure.traceback) from error
        finally:
            found.elapsed_s.setdefault(work.kind, []).append(perf_counter() - start_s)

    core = build_core(_make_probe_spec(spec), make_quorum("full"), ready=True)
    pool = VirtualPool(GRADIENTS, execute_timed, seed=spec.seed, latency=Latency())
    for _, actions in run_event_loop(core, pool):
        found.watch.observe(actions)
        if actions.closed:
            learner.keep(partial(find_live_refs, core))
        if len(found.watch.steps) >= STEPS:
            break
    return found


def _make_probe_spec(spec: Spec) -> Spec:
    """Adapt the spec for a probe. The `dbw` quorum turns on the gradient statistics of every step."""
    return replace_train_options(
        strip_metric_options(spec),
        workers=GRADIENTS,
        min_workers=None,
        quorum=Quorum.model_validate("dbw"),
        max_steps=None,
        epochs=1e9,
        evaluate_every=EveryRounds(rounds=10**9),
        learning_rate_rule="constant",
    )

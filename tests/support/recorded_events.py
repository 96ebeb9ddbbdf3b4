"""Event batches of simulated training runs, as an engine passes them to its observers."""

from __future__ import annotations

from collections.abc import Iterator, Mapping

from ripieno.orchestrator.engine.core.messages import PREPARE, Actions, EventBatch, Ref, Work
from ripieno.orchestrator.engine.worker_pools.event_loop import run_event_loop
from ripieno.orchestrator.engine.worker_pools.latency_models import Constant, Latency, ShiftedExponential
from ripieno.orchestrator.engine.worker_pools.simulated_pool import VirtualPool
from ripieno.orchestrator.runs.state_machine_factory import build_core
from ripieno.orchestrator.spec import Spec

SAMPLES = {"train_samples": 6400.0, "validation_samples": 640.0, "test_samples": 1000.0, "parameters": 1000.0}


def make_spec(**train: object) -> Spec:
    """Return a small spec with these `train` options."""
    optimizer = {"name": "sgd", "lr": 0.1, "momentum": 0.9}
    return Spec.model_validate({"task": "some.task:Digits", "train": {"workers": 4, "optimizer": optimizer} | train})


def record_event_batches(spec: Spec, *, mean_s: float = 0.1) -> Iterator[tuple[EventBatch, Actions]]:
    """Return the event batches of a run.

    A gradient takes `mean_s` on average, and five times that on the last worker.
    """
    fast, slow = ShiftedExponential(0.2, mean_s), ShiftedExponential(0.2, 5 * mean_s)
    latency = Latency(
        model=fast,
        by_worker={spec.section.max_worker_count - 1: slow},
        by_kind={"evaluate": Constant(0.01), PREPARE: Constant(0.0)},
    )
    return simulate_run(spec, latency)


def simulate_run(spec: Spec, latency: Latency) -> Iterator[tuple[EventBatch, Actions]]:
    """Simulate a whole run on the virtual clock."""
    core, pool = build_core(spec), VirtualPool(spec.section.max_worker_count, _answer, seed=spec.seed, latency=latency)
    return run_event_loop(core, pool)


def _answer(work: Work) -> tuple[Mapping[str, Ref], Mapping[str, float]]:
    outputs = {name: Ref(f"{work.id}.{name}") for name in ("weights", "optimizer", "gradient", "mean")}
    if work.kind == PREPARE:
        return {}, {}
    if work.kind == "init":
        return outputs, SAMPLES
    if work.kind == "evaluate":
        return {}, {"accuracy": 0.9, "loss": 0.3, "samples": float(str(work.params["count"]))}
    loss = 2.0 / (1 + work.id / 50)
    return outputs, {
        "loss": loss,
        "norm2": 1.0 + 1 / (1 + work.id),
        "samples": 64.0,
        "learning_rate": 0.05,
        "effective_learning_rate": 0.5,
    }

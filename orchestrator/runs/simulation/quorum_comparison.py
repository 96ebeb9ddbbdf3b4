"""Simulation of a spec under every quorum, with the real strategy and core on a virtual clock."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import partial
from math import inf

from ripieno.orchestrator.engine.components import get_needs
from ripieno.orchestrator.engine.core.messages import NO_TIMEOUT_S
from ripieno.orchestrator.runs.lifecycle.engine_event_loop import freeze_gc
from ripieno.orchestrator.runs.simulation.cluster_assumptions import Assumptions, CannotSimulate, parse_slow
from ripieno.orchestrator.runs.simulation.latency_and_failure_scenario import Scenario, build_scenario
from ripieno.orchestrator.runs.simulation.per_quorum_results import (
    SimulationResult,
    sort_by_target_time,
    summarize_virtual_run,
)
from ripieno.orchestrator.runs.simulation.simulated_training_run import VirtualRun, run_virtually
from ripieno.orchestrator.spec import Quorum, Spec, Train
from ripieno.orchestrator.spec.quorum_options import POLICIES
from ripieno.orchestrator.spec.specs_for_simulation import replace_train_options, strip_metric_options

STATIC_FRACTIONS = (1 / 16, 1 / 8, 1 / 4, 1 / 2, 3 / 4, 15 / 16)
"""Static values of k to try, as fractions of the workers."""

EVERY_K = 8  # with at most this many workers, every k is tried
MAX_RESULTS = 60_000
"""Gradient results per quorum after which the run is extrapolated. Does not apply to real gradients."""

ProgressCallback = Callable[[str, float], None]
"""Progress callback. Takes the current quorum or phase and the fraction done."""


def simulate_quorums(
    spec: Spec,
    assumptions: Assumptions,
    *,
    workers: int | None = None,
    on_progress: ProgressCallback = lambda label, share: None,
) -> SimulationResult:
    """Simulate a validated `train` spec once per quorum. Bit-reproducible unless timings are measured here.

    Args:
        workers: Overrides the spec's number of workers, >= 1.
    Raises:
        CannotSimulate, JournalDamaged, RunFailed.
    """
    if spec.train is None or spec.then:
        label = "a chain" if spec.then else spec.verb
        raise CannotSimulate(
            f"this spec is {label}, but only train specs can be simulated. Use a spec with `train` and without `then`."
        )
    workers, epochs = workers or spec.train.max_worker_count, spec.train.epochs
    max_steps = spec.train.max_steps
    _require_supported(spec, assumptions, workers)
    on_progress("measuring", 0.0)
    spec = replace_train_options(spec, workers=workers, start=None)  # virtual workers are given fresh weights
    if spec.times.hard_deadline_s is None:  # no virtual gradient hangs, however long it is assumed to take
        spec = spec.model_copy(update={"times": spec.times.model_copy(update={"hard_deadline_s": NO_TIMEOUT_S})})
    scenario = build_scenario(spec, assumptions)
    with freeze_gc():
        simulated = _run_quorums(
            spec if assumptions.compute else strip_metric_options(spec), scenario, assumptions, on_progress
        )
    target = assumptions.target or _get_final_loss(simulated["full"])
    chosen = _format_quorum(spec.train.quorum) if spec.train else ""
    rows = [
        summarize_virtual_run(
            name,
            run,
            chosen=name == chosen,
            workers=workers,
            epochs=epochs,
            max_steps=max_steps or inf,
            target=target,
            price=assumptions.price,
        )
        for name, run in simulated.items()
    ]
    return SimulationResult(workers, target, sort_by_target_time(rows), scenario.descriptions)


def _require_supported(spec: Spec, assumptions: Assumptions, workers: int) -> None:
    """Raise CannotSimulate if an option of the training cannot be simulated with this many workers."""
    assert spec.train is not None
    if spec.previous:
        raise CannotSimulate(
            "a spec with the key `previous` cannot be simulated. Use a spec whose task does not read an earlier run's "
            "output."
        )
    if spec.train.replaces_stalled and not spec.train.balance:
        raise CannotSimulate(
            "the quorum dynamic cannot be simulated with train.gradients_per_round. Use train.quorum=full for the "
            "simulation, which is the same unless a worker stalls."
        )
    if spec.train.overlap:
        raise CannotSimulate("train.overlap cannot be simulated. Remove it for the simulation.")
    if spec.train.local_steps > 1 and not assumptions.compute:
        raise CannotSimulate(
            "train.local_steps is above 1, but `ripieno simulate` cannot estimate the loss curve of training with "
            "local steps. Add --compute to compute the loss from real gradients."
        )
    if parse_slow(assumptions.slow)[0] > workers:
        raise CannotSimulate(
            f"--slow {assumptions.slow} asks for more slow workers than the {workers} workers being simulated. "
            "Lower the count in --slow or raise --workers."
        )
    if (spec.train.min_workers or 1) > workers:
        raise CannotSimulate(
            f"train.min_workers is {spec.train.min_workers}, so training would never start with {workers} workers. "
            "Lower train.min_workers or raise --workers."
        )


def _run_quorums(
    spec: Spec, scenario: Scenario, assumptions: Assumptions, on_progress: ProgressCallback
) -> Mapping[str, VirtualRun]:
    """Run every quorum and return the runs by quorum name."""
    assert spec.train is not None
    simulated: dict[str, VirtualRun] = {}
    for name, quorum in _list_quorums(spec.train).items():
        on_progress(name, 0.0)
        latency, leases = scenario.choose_protocol(quorum.name)
        # Without leases, one work item stands for the exchange and the step, and takes their time.
        exchange = "collective" if leases else "central"
        simulated[name] = run_virtually(
            replace_train_options(spec, quorum=quorum, exchange=exchange),
            scenario.learner(),
            latency=latency,
            faults=scenario.faults,
            leases=leases,
            max_results=inf if assumptions.compute else MAX_RESULTS,
            progress=partial(on_progress, name),
        )
    return simulated


def _list_quorums(train: Train) -> Mapping[str, Quorum]:
    """Return the quorums that the spec supports, by name. The spec's own quorum keeps its options."""
    configured, workers = train.quorum, train.fixed_gradients or train.max_worker_count
    if train.elastic_batch is not None:
        return {_format_quorum(configured): configured}
    if train.balance:
        return {name: Quorum.model_validate(name) for name in ("full", "dynamic")}
    policies = [name for name in POLICIES if get_needs(name).isdisjoint(train.unmet_needs)]
    shares = {round(share * workers) for share in STATIC_FRACTIONS}
    ks = set(range(1, workers)) if workers <= EVERY_K else shares & set(range(1, workers))
    if configured.name == "static":
        ks.add(configured.options.k)
    statics = [{"static": {"k": k}} for k in sorted(ks)]
    by_label = {_format_quorum(quorum): quorum for quorum in map(Quorum.model_validate, [*policies, *statics])}
    return {**by_label, _format_quorum(configured): configured}


def _format_quorum(quorum: Quorum) -> str:
    return f"static {quorum.options.k}" if quorum.name == "static" else quorum.name


def _get_final_loss(simulated: VirtualRun) -> float:
    return simulated.points[-1].loss if simulated.points else 0.0

"""The scenario that all quorums of a simulation share: latencies, failures and the loss model."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from math import ceil, exp, log
from typing import NamedTuple

from ripieno.orchestrator.engine.worker_pools.latency_models import Constant, Latency, hash_to_uniform
from ripieno.orchestrator.engine.worker_pools.simulated_pool import Faults
from ripieno.orchestrator.runs.simulation.cluster_assumptions import (
    Assumptions,
    CannotSimulate,
    parse_latency,
    parse_slow,
)
from ripieno.orchestrator.runs.simulation.communication_time_model import (
    FLOAT_BYTES,
    estimate_control,
    estimate_exchange,
    get_backward_share,
)
from ripieno.orchestrator.runs.simulation.noisy_quadratic_model import Curve, fit_curve
from ripieno.orchestrator.runs.simulation.recorded_step_metrics import StepRecorder
from ripieno.orchestrator.runs.simulation.recorded_timings import RecordedRun, read_recorded_run
from ripieno.orchestrator.runs.simulation.simulated_gradient_computation import Learner, QuadraticLearner, TaskLearner
from ripieno.orchestrator.runs.simulation.simulated_training_run import Leases
from ripieno.orchestrator.runs.simulation.step_time_measurement import Probe, run_probe
from ripieno.orchestrator.runtime.workers.in_process_task_loading import LocalTask
from ripieno.orchestrator.spec import Spec
from ripieno.orchestrator.spec.gradient_exchange_selection import choose_exchange
from ripieno.orchestrator.text_formatting import format_seconds
from ripieno.orchestrator.train.strategy.leases import BUILT_IN_QUORUMS

Descriptions = tuple[tuple[str, str], ...]

FAILURES = 20_000  # failures sampled in advance; a longer run continues without failures

GROUP_WORK = ("abort", "connect", "export", "join", "load", "measure_link", "transfer", "verify")
"""The control work around leases. It takes no time, unless a trace has timed it."""


class StepProtocol(NamedTuple):
    """The way in which the virtual workers take steps: under leases, or else by the central exchange."""

    latency: Latency
    leases: Leases | None = None


class Scenario(NamedTuple):
    """A scenario. `learner` creates a fresh learner; `descriptions` describes where each input came from.

    `leased` is None if the run would take no leased steps.
    """

    central: StepProtocol
    leased: StepProtocol | None
    faults: Faults
    learner: Callable[[], Learner]
    descriptions: Descriptions

    def choose_protocol(self, quorum: str) -> StepProtocol:
        """Return the protocol for the quorum of this name."""
        return self.leased if self.leased and quorum in BUILT_IN_QUORUMS else self.central


class Timing(NamedTuple):
    """The latency models of both protocols, the times of a gradient, and their description."""

    central: Latency
    leased: Latency
    backward_share: float
    mean_s: float
    descriptions: Descriptions


def build_scenario(spec: Spec, assumptions: Assumptions) -> Scenario:
    """Build the scenario, from the trace or a probe. Raises CannotSimulate, JournalDamaged or RunFailed."""
    local = LocalTask(spec)
    trace = read_recorded_run(assumptions.trace, spec) if assumptions.trace is not None else None
    steps = trace.steps(spec) if trace is not None else []
    times_known = trace is not None or assumptions.step_seconds is not None
    size_known = assumptions.link_gbps is None or assumptions.parameters is not None
    known = times_known and size_known and (assumptions.compute or bool(steps))
    probed = Probe() if known else run_probe(spec, local)
    timing = (
        _build_traced_timing(trace, spec) if trace is not None else _build_assumed_timing(assumptions, probed, spec)
    )
    if assumptions.compute:
        learner, learning = (
            _make_task_learner(spec, local),
            "measured by computing the task's real gradients; only the timing is simulated",
        )
    else:
        curve = fit_curve(steps or probed.watch.steps)
        learner = _make_quadratic_learner(spec, curve, trace.watch if trace and steps else probed.watch)
        learning = _describe_curve(curve, f"run {trace.run}" if trace and steps else "this task, measured here")
    leased = None
    if obstacle := _explain_no_leases(spec, trace):
        protocol = f"the engine requests each step, because {obstacle}"
    else:
        protocol = _describe_leases(spec)
        latency = replace(timing.leased, by_kind={**dict.fromkeys(GROUP_WORK, Constant(0.0)), **timing.leased.by_kind})
        gradient_bytes = FLOAT_BYTES * (assumptions.parameters or local.parameters())
        leased = StepProtocol(latency, Leases(gradient_bytes, timing.backward_share))
    failures = _describe_failures(assumptions)
    text = (("protocol", protocol), *timing.descriptions, ("failures", failures), ("learning", learning))
    return Scenario(
        StepProtocol(timing.central), leased, _sample_faults(assumptions, spec, timing.mean_s), learner, text
    )


def _explain_no_leases(spec: Spec, trace: RecordedRun | None) -> str:
    """Return the reason that the run would take no leased steps, or ""."""
    assert spec.train is not None
    if choose_exchange(spec).path == "central":
        return "the exchange is central"
    if spec.train.has_local_optimizer:
        return "the workers take local steps"
    if trace is not None and not trace.used_all_reduce:
        return f"run {trace.run} used the central exchange"
    return ""


def _describe_leases(spec: Spec) -> str:
    assert spec.train is not None
    name = spec.train.quorum.name
    exception = "" if name in BUILT_IN_QUORUMS else f"; with the plug-in quorum {name}, the engine requests each step"
    return f"all-reduce under leases: the workers agree on each step without the engine{exception}"


def _make_task_learner(spec: Spec, local: LocalTask) -> Callable[[], Learner]:
    return lambda: TaskLearner(local, spec.section.max_worker_count)


def _make_quadratic_learner(spec: Spec, curve: Curve, watch: StepRecorder) -> Callable[[], Learner]:
    assert spec.train is not None
    batch_size = spec.train.batch_size
    return lambda: QuadraticLearner(curve, watch.init, batch_size=batch_size, seed=spec.seed)


def _describe_curve(curve: Curve, source: str) -> str:
    return (
        f"modeled as SGD on a noisy quadratic loss, fitted to {curve.steps} steps of {source} "
        f"(fit error {exp(curve.error) - 1:.0%}; the i-th Hessian eigenvalue is proportional to i^-{curve.power:g})"
    )


def _build_traced_timing(trace: RecordedRun, spec: Spec) -> Timing:
    workers, unfinished = len(trace.timings.collect_gradient_times()), len(trace.timings.unfinished_s())
    description = (
        f"sampled from the measured gradient times of {workers} workers in run {trace.run}, mean "
        f"{format_seconds(trace.mean_s)}"
    )
    if unfinished:
        description += (
            f"; on {unfinished} of the workers a gradient never finished, so those workers may be slower than measured"
        )
    step = f"aggregation and evaluation times of run {trace.run}"
    text = (("gradients", f"measured: {description}"), ("aggregation", f"measured: {step}"))
    simulated = spec.section.max_worker_count
    leased = trace.build_leased_latency(simulated)
    return Timing(trace.latency(simulated), leased, trace.leased.backward_share, trace.mean_s, text)


def _build_assumed_timing(assumptions: Assumptions, probed: Probe, spec: Spec) -> Timing:
    """Build timings from the given distribution. The mean is given, or measured on this machine."""
    assert spec.train is not None
    mean_s, aggregate_s = assumptions.step_seconds, assumptions.aggregate_seconds
    source = "given" if mean_s is not None else "measured here, without a network"
    if aggregate_s is not None:
        aggregated = "given"
    elif mean_s is not None:
        aggregate_s, aggregated = 0.0, "not given"
    else:
        aggregate_s, aggregated = probed.seconds("aggregate"), "measured here with 8 gradients"
    mean_s = mean_s or probed.seconds("local_steps" if spec.train.local_steps > 1 else "gradient")
    exchange_s, exchanged = 0.0, "assumed to take no time; pass --link-gbps to simulate the network"
    if assumptions.link_gbps is not None:
        parameters = assumptions.parameters or probed.watch.init["parameters"]
        exchange_s, exchanged = estimate_exchange(spec, assumptions, parameters, mean_s)
    control_s, controlled = estimate_control(spec, assumptions, mean_s + aggregate_s + exchange_s)
    slow, factor = parse_slow(assumptions.slow)
    latency = Latency(
        model=parse_latency(assumptions.latency, mean_s),
        factors=dict.fromkeys(range(slow), factor),
        by_kind={
            "init": Constant(0.0),
            "range_test": Constant(0.0),
            "evaluate": Constant(0.0),
            "aggregate": Constant(aggregate_s + exchange_s + control_s),
            "reduce": Constant(exchange_s),  # the part that the backward pass does not hide
            "step": Constant(aggregate_s + control_s),  # which includes a step's share of granting its lease
        },
    )
    slower = f"; {slow:,} of {spec.section.max_worker_count:,} workers {factor:g} times slower" if slow else ""
    text = (
        ("gradients", f"assumed: {assumptions.latency}{slower}; a mean of {format_seconds(mean_s)}, {source}"),
        ("aggregation", f"{format_seconds(aggregate_s)}, {aggregated}; evaluations take no time"),
        ("exchange", exchanged),
        ("control", f"coordinating the workers adds {format_seconds(control_s)} per round, {controlled}"),
    )
    mean_s *= 1 + slow * (factor - 1) / spec.section.max_worker_count
    return Timing(latency, latency, get_backward_share(spec.train), mean_s, text)


def _sample_faults(assumptions: Assumptions, spec: Spec, mean_s: float) -> Faults:
    """Sample independent worker crashes at exponential intervals. The aggregator never crashes."""
    if not assumptions.crash_every_hours:
        return Faults()
    between_s, workers = assumptions.crash_every_hours * 3600, spec.section.max_worker_count
    if mean_s > between_s:
        raise CannotSimulate(
            f"--crash-every {assumptions.crash_every_hours:g} hours is too frequent for gradients that take "
            f"{format_seconds(mean_s)}: almost none would finish. Use a longer interval."
        )
    leaves, joins = [], []
    for worker in range(workers):
        rejoin_s = 0.0
        for number in range(ceil(FAILURES / workers)):
            leave_s = rejoin_s - between_s * log(1 - hash_to_uniform(spec.seed, worker, number, 12))
            rejoin_s = leave_s + assumptions.restart_seconds
            leaves.append((leave_s, f"worker-{worker}"))
            joins.append((rejoin_s, f"worker-{worker}"))
    return Faults(joins=joins, leaves=leaves)


def _describe_failures(assumptions: Assumptions) -> str:
    if not assumptions.crash_every_hours:
        return "none"
    restart_time = format_seconds(assumptions.restart_seconds)
    return (
        "assumed: "
        f"each worker crashes every {assumptions.crash_every_hours:g} hours on average and restarts in {restart_time}"
    )

"""An estimate of the time saved by backup workers, from simulating the run with its recorded timings."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from math import ceil
from statistics import median

from ripieno.orchestrator.core.engine_interfaces import Quorum
from ripieno.orchestrator.core.event_and_action_types import Decision, Evidence, Ref, Work
from ripieno.orchestrator.quorum import Need, make_quorum
from ripieno.orchestrator.quorum.round_time_estimates import Tail, read_overlap
from ripieno.orchestrator.spec import Spec
from ripieno.orchestrator.spec.specs_for_simulation import replace_train_options, strip_metric_options
from ripieno.orchestrator.summary.run_outcome_types import TimeSaved
from ripieno.orchestrator.summary.worker_timings import Timings
from ripieno.orchestrator.verbs.state_machine_factory import build_core
from ripieno.orchestrator.worker_pools.event_loop import run_event_loop
from ripieno.orchestrator.worker_pools.executor_interface import Execute
from ripieno.orchestrator.worker_pools.latency_models import Constant, Latency, Trace
from ripieno.orchestrator.worker_pools.simulated_pool import VirtualPool

MAX_SIMULATED_STEPS = 10_000


@dataclass(frozen=True, slots=True)
class RecordedQuorum:
    """A quorum that repeats the per-round quorum sizes of a recorded run."""

    waited_for: Mapping[int, int]

    def decide(self, evidence: Evidence) -> Decision:
        return Decision(min(self.waited_for.get(evidence.round, evidence.present), evidence.present), "as recorded")


def estimate_time_saved(spec: Spec, timings: Timings, signals: Mapping[str, float] = {}) -> TimeSaved | None:
    """Simulate a `train` run both with its recorded quorums and waiting for all workers in every step.

    Both simulations sample each worker's recorded durations, so only the waiting differs. A worker that never finished
    a gradient is given its elapsed time, a lower bound. Start-up and evaluation are free. Runs longer than
    `MAX_SIMULATED_STEPS` are subsampled.

    The full-quorum simulation uses transfer and tail times from rounds that did wait for all, if there are any, because
    late workers slow down the others' transfers.

    Args:
        signals: The strategy's last signals, which say how an overlapped exchange lengthens a round.

    Returns:
        None if no step was timed, every step waited for all, or slow workers were interrupted (their durations are
        unknown).

    Cost: about 20 µs per gradient.
    """
    assert spec.train is not None
    times_s = timings.collect_gradient_times()
    interrupted = spec.train.late == "interrupt" or Need.PARTS in spec.train.quorum.needs
    for_all = spec.train.elastic_batch is not None or spec.train.overlap
    if not timings.waited_for or not timings.init or not timings.gradients_s or interrupted or for_all:
        return None
    simulated = timings.waited_for[:: ceil(len(timings.waited_for) / MAX_SIMULATED_STEPS)]
    steps, gradients, times = len(simulated), sum(simulated), len(timings.waited_for) / len(simulated)
    full, as_recorded = make_quorum("full"), RecordedQuorum(dict(enumerate(simulated, start=1)))
    same_data = ceil(gradients / (spec.train.fixed_gradients or len(times_s)))
    uncontended = timings.remove_contention()
    tail = read_overlap(signals) or Tail(median(timings.tails_s or [0.0]))
    full_tail = read_overlap(signals) or Tail(median(timings.full_tails_s or timings.tails_s or [0.0]))
    return TimeSaved(
        full_s=times * _simulate_s(spec, timings, uncontended, full_tail, full, steps),
        actual_s=times * _simulate_s(spec, timings, times_s, tail, as_recorded, steps),
        same_data_s=times * _simulate_s(spec, timings, uncontended, full_tail, full, same_data),
        workers=len(times_s),
        unfinished=len(timings.unfinished_s()),
    )


def _simulate_s(
    spec: Spec, timings: Timings, times_s: Mapping[str, Sequence[float]], tail: Tail, quorum: Quorum, steps: int
) -> float:
    traces = {number: Trace(trips_s) for number, trips_s in enumerate(times_s.values())}
    unlimited_epochs = float(steps * max(len(traces), 1))
    simulated = replace_train_options(
        strip_metric_options(spec),
        epochs=unlimited_epochs,
        workers=len(traces),
        min_workers=None,
        learning_rate_rule="constant",
    )
    core = build_core(simulated, quorum, ready=True)
    by_kind = {"init": Constant(0.0), "evaluate": Constant(0.0), "aggregate": Constant(tail.exchange_s)}
    latency = Latency(by_worker=traces, by_kind=by_kind)
    pool = VirtualPool(len(traces), _make_stub_executor(timings.init), seed=spec.seed, latency=latency)
    held_up_s = 0.0  # delay from backward passes that outlast an overlapped exchange
    for _, actions in run_event_loop(core, pool):
        for closed in actions.closed:
            held_up_s += max(tail.remaining_ratio * (closed.met_s - closed.opened_s) - tail.exchange_s, 0.0)
        steps -= len(actions.closed)
        if steps <= 0:
            break
    return core.state.now_s + held_up_s


PLACEHOLDER_METRICS = {"loss": 1.0, "norm2": 1.0, "samples": 1.0, "learning_rate": 1.0, "effective_learning_rate": 1.0}


def _make_stub_executor(init: Mapping[str, float]) -> Execute:
    """Return an executor that gives placeholder results without computing."""

    def execute(work: Work) -> tuple[Mapping[str, Ref], Mapping[str, float]]:
        outputs = {name: Ref(f"{work.id}.{name}") for name in ("weights", "optimizer", "gradient", "mean")}
        return outputs, init if work.kind == "init" else PLACEHOLDER_METRICS

    return execute

"""The estimate of the time that a quorum saved over waiting for all workers."""

from __future__ import annotations

from itertools import count

import pytest

from ripieno.orchestrator.engine.core.messages import (
    PREPARE,
    Actions,
    Assignment,
    ClosedRound,
    EventBatch,
    Result,
    Work,
)
from ripieno.orchestrator.engine.worker_pools.latency_models import Constant, Latency, ShiftedExponential
from ripieno.orchestrator.records.statistics.run_statistics import Summary
from ripieno.orchestrator.records.statistics.time_saved import FullQuorumEstimate, estimate_time_saved
from ripieno.orchestrator.records.summary.worker_timings import Timings
from ripieno.orchestrator.spec import Spec
from tests.support.recorded_events import make_spec, simulate_run

pytestmark = pytest.mark.integration


STEPS = 10


def observe_rounds(rounds, backward_ratio=0.0):
    """Observe rounds of (tail, counted workers, each worker's compute and transfer time), 100 s apart."""
    observed, ids = FullQuorumEstimate(passes_s=(1.0, backward_ratio)), count()
    for number, (tail_s, counted, times_s) in enumerate(rounds, start=1):
        now_s, work_ids = 100.0 * number, {name: next(ids) for name in times_s}
        works = {name: Work(id_, number, "gradient", {}, {"epoch": 0, "block": id_}) for name, id_ in work_ids.items()}
        observed.observe(EventBatch(now_s, ()), Actions([Assignment(work, name, 1) for name, work in works.items()]))
        results = [Result(work_ids[name], 1, name, {}, {}, s[0], now_s + sum(s)) for name, s in times_s.items()]
        met_s, size = results[counted - 1].received_s, len(results)
        closed = ClosedRound(number, now_s, met_s, met_s + tail_s, counted, size, size, counted)
        observed.observe(EventBatch(now_s + 99, tuple(results)), Actions(closed=[closed]))
    return observed


@pytest.mark.parametrize("names", [["worker-0", "worker-2", "worker-11"], ["lyon", "oslo", "rome"]])
@pytest.mark.parametrize("steps", [STEPS, 30 * STEPS])
def test_each_timed_worker_uses_its_own_time_regardless_of_its_name(names: list[str], steps: int) -> None:
    saved = observe_rounds([(0.0, 2, dict(zip(names, [(1, 0), (2, 0), (8, 0)], strict=True)))] * steps).estimate()
    assert (saved.full_s, saved.actual_s) == pytest.approx((8.0 * steps, 2.0 * steps))


def test_time_saved_is_unknown_if_late_gradients_are_interrupted() -> None:
    observed = observe_rounds([(0.0, 1, {"fast": (1, 0), "slow": (8, 0)})] * STEPS)
    assert estimate_time_saved(make_spec(workers=2), observed) is not None
    assert estimate_time_saved(make_spec(workers=2, late="interrupt", micro_batch_size=1), observed) is None


def timings_of(spec: Spec, latency: Latency) -> tuple[Timings, Summary]:
    timings, summary = Timings(), Summary()
    for batch, actions in simulate_run(spec, latency):
        timings.observe(batch, actions)
        summary.observe(batch, actions)
    return timings, summary


QUICK = {"init": Constant(0.0), "aggregate": Constant(0.0), "evaluate": Constant(0.0), PREPARE: Constant(0.0)}


def test_a_worker_that_never_finished_takes_at_least_its_elapsed_time() -> None:
    spec = make_spec(quorum={"static": {"k": 3}}, epochs=0.5)
    timings, summary = timings_of(spec, Latency(Constant(1.0), factors={3: 1000.0}, by_kind=QUICK))
    (never_s,) = timings.unfinished_s().values()
    assert list(timings.gradients_s) == ["worker-0", "worker-1", "worker-2"]
    assert timings.collect_gradient_times()["worker-3"] == [never_s]
    assert never_s == pytest.approx(summary.rounds)  # it was busy from the first round to the last
    saved = estimate_time_saved(spec, summary.full_quorum)
    assert saved is not None
    assert (saved.workers, saved.unfinished) == (4, 1)
    assert saved.actual_s < 0.1 * saved.same_data_s


def test_a_barely_started_last_gradient_does_not_affect_the_estimate() -> None:
    spec = make_spec(quorum={"static": {"k": 3}}, epochs=0.5)
    timings, _ = timings_of(spec, Latency(Constant(1.0), factors={3: 2.5}, by_kind=QUICK))
    assert timings.unfinished_s() == {}
    assert {trip for trips in timings.collect_gradient_times().values() for trip in trips} == {1.0, 2.5}


@pytest.mark.parametrize("seconds", [0.0, 40.0])
def test_warm_up_time_does_not_affect_the_time_saved(seconds: float) -> None:
    spec = make_spec(quorum={"static": {"k": 3}}, epochs=0.5)
    kinds = {**QUICK, PREPARE: Constant(seconds)}
    timings, summary = timings_of(spec, Latency(Constant(1.0), factors={3: 5.0}, by_kind=kinds))
    assert max(max(trips) for trips in timings.collect_gradient_times().values()) == pytest.approx(5.0)
    assert {worker.worker: worker.ready_s for worker in summary.workers}["worker-3"] == pytest.approx(seconds)
    saved = estimate_time_saved(spec, summary.full_quorum)
    assert saved is not None
    assert saved.actual_s < 0.4 * saved.same_data_s


def test_waiting_for_all_is_not_charged_with_the_contention_that_late_workers_caused() -> None:
    full, partial = (1.0, 2, {"near": (1, 0), "far": (1, 1)}), (2.0, 1, {"near": (1, 0), "far": (1, 8)})
    saved = observe_rounds([full, *[partial] * STEPS]).estimate()
    assert (saved.actual_s, saved.same_data_s) == pytest.approx((3.0 + 3.0 * STEPS, 3.0 + 3.0 * STEPS / 2))


def test_a_run_that_always_waited_for_all_saved_nothing() -> None:
    spec = make_spec(quorum="full", epochs=0.5)
    timings, summary = timings_of(spec, Latency(ShiftedExponential(), by_kind={**QUICK, "aggregate": Constant(0.5)}))
    saved = estimate_time_saved(spec, summary.full_quorum)
    assert saved is not None
    assert timings.tails_s == pytest.approx([0.5] * summary.rounds)
    assert saved.actual_s == pytest.approx(saved.same_data_s)


def test_an_overlapped_exchange_hides_behind_the_backward_pass_of_a_straggler() -> None:
    saved = observe_rounds([(0.65, 1, {"quick": (0.2, 0), "slow": (0.6, 0)})] * STEPS, backward_ratio=2.0).estimate()
    assert saved is not None
    assert (saved.actual_s, saved.full_s) == pytest.approx((0.85 * STEPS, 1.8 * STEPS))

"""The estimate of the time that a quorum saved over waiting for all workers."""

from __future__ import annotations

import pytest

from ripieno.orchestrator.core.event_and_action_types import PREPARE
from ripieno.orchestrator.replay.time_saved_by_backup_workers import estimate_time_saved
from ripieno.orchestrator.spec import Spec
from ripieno.orchestrator.summary.worker_timings import Timings
from ripieno.orchestrator.worker_pools.latency_models import Constant, Latency, ShiftedExponential
from tests.support.recorded_events import SAMPLES, make_spec, simulate_run

STEPS = 10


@pytest.mark.parametrize("names", [["worker-0", "worker-2", "worker-11"], ["lyon", "oslo", "rome"]])
@pytest.mark.parametrize("most", [STEPS, STEPS // 3])
def test_each_timed_worker_uses_its_own_time_regardless_of_its_name(
    names: list[str], most: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(
        "ripieno.orchestrator.replay.time_saved_by_backup_workers.MAX_SIMULATED_STEPS", most
    )  # a sample stands for a longer run
    fast, middle, slow = names
    timings = Timings(
        gradients_s={fast: [1.0], middle: [2.0], slow: [8.0]},
        waited_for=[2] * STEPS,
        init=SAMPLES,
    )
    saved = estimate_time_saved(make_spec(workers=4, min_workers=4), timings)
    assert saved is not None
    assert saved.full_s == pytest.approx(8.0 * STEPS)
    assert saved.actual_s == pytest.approx(2.0 * STEPS)


def test_time_saved_is_unknown_if_late_gradients_are_interrupted() -> None:
    timings = Timings(
        gradients_s={"worker-0": [1.0], "worker-1": [8.0]},
        waited_for=[1] * STEPS,
        init=SAMPLES,
    )
    assert estimate_time_saved(make_spec(workers=2), timings) is not None
    assert estimate_time_saved(make_spec(workers=2, late="interrupt", micro_batch_size=1), timings) is None


def timings_of(spec: Spec, latency: Latency) -> Timings:
    timings = Timings()
    for batch, actions in simulate_run(spec, latency):
        timings.observe(batch, actions)
    return timings


QUICK = {"init": Constant(0.0), "aggregate": Constant(0.0), "evaluate": Constant(0.0), PREPARE: Constant(0.0)}


def test_a_worker_that_never_finished_takes_at_least_its_elapsed_time() -> None:
    spec = make_spec(quorum={"static": {"k": 3}}, epochs=0.5)
    timings = timings_of(spec, Latency(Constant(1.0), factors={3: 1000.0}, by_kind=QUICK))
    (never_s,) = timings.unfinished_s().values()
    assert list(timings.gradients_s) == ["worker-0", "worker-1", "worker-2"]
    assert timings.collect_gradient_times()["worker-3"] == [never_s]
    assert never_s == pytest.approx(len(timings.waited_for))  # it was busy from the first round to the last
    saved = estimate_time_saved(spec, timings)
    assert saved is not None
    assert (saved.workers, saved.unfinished) == (4, 1)
    assert saved.actual_s < 0.1 * saved.same_data_s


def test_a_barely_started_last_gradient_does_not_affect_the_estimate() -> None:
    spec = make_spec(quorum={"static": {"k": 3}}, epochs=0.5)
    timings = timings_of(spec, Latency(Constant(1.0), factors={3: 2.5}, by_kind=QUICK))
    assert timings.unfinished_s() == {}
    assert {trip for trips in timings.collect_gradient_times().values() for trip in trips} == {1.0, 2.5}


@pytest.mark.parametrize("seconds", [0.0, 40.0])
def test_warm_up_time_does_not_affect_the_time_saved(seconds: float) -> None:
    spec = make_spec(quorum={"static": {"k": 3}}, epochs=0.5)
    kinds = {**QUICK, PREPARE: Constant(seconds)}
    timings = timings_of(spec, Latency(Constant(1.0), factors={3: 5.0}, by_kind=kinds))
    assert max(max(trips) for trips in timings.collect_gradient_times().values()) == pytest.approx(5.0)
    assert timings.ready_s["worker-3"] == pytest.approx(seconds)
    saved = estimate_time_saved(spec, timings)
    assert saved is not None
    assert saved.actual_s < 0.4 * saved.same_data_s


def test_waiting_for_all_is_not_charged_with_the_contention_that_late_workers_caused() -> None:
    timings = Timings(
        gradients_s={"near": [1.0], "far": [9.0]},
        transfers_s={"near": [0.0], "far": [8.0]},
        full_transfers_s={"near": [0.0], "far": [1.0]},
        tails_s=[2.0],
        full_tails_s=[1.0],
        waited_for=[1] * STEPS,
        init=SAMPLES,
    )
    saved = estimate_time_saved(make_spec(workers=2), timings)
    assert saved is not None
    assert (saved.actual_s, saved.same_data_s) == pytest.approx((3.0 * STEPS, 3.0 * STEPS / 2))


def test_a_run_that_always_waited_for_all_saved_nothing() -> None:
    spec = make_spec(quorum="full", epochs=0.5)
    timings = timings_of(spec, Latency(ShiftedExponential(), by_kind={**QUICK, "aggregate": Constant(0.5)}))
    saved = estimate_time_saved(spec, timings)
    assert saved is not None
    assert timings.full_tails_s == pytest.approx([0.5] * len(timings.waited_for))
    assert saved.actual_s == pytest.approx(saved.same_data_s)


def test_an_overlapped_exchange_hides_behind_the_backward_pass_of_a_straggler() -> None:
    timings = Timings(gradients_s={"quick": [0.2], "slow": [0.6]}, waited_for=[1] * STEPS, init=SAMPLES)
    saved = estimate_time_saved(make_spec(workers=2), timings, {"remaining_ratio": 2.0, "exchange_s": 0.65})
    assert saved is not None
    assert (saved.actual_s, saved.full_s) == pytest.approx((0.85 * STEPS, 1.8 * STEPS))

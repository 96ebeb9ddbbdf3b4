"""`simulate` runs leases wherever a real run would, and agrees with the central exchange where it must."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import pytest

from ripieno import simulate
from ripieno.orchestrator.engine.components import make_quorum
from ripieno.orchestrator.engine.core.messages import Decision, Evidence
from ripieno.orchestrator.engine.worker_pools.event_loop import run_event_loop
from ripieno.orchestrator.engine.worker_pools.simulated_pool import Faults
from ripieno.orchestrator.records.summary.worker_timings import Timings
from ripieno.orchestrator.runs.lifecycle.run_lifecycle import start
from ripieno.orchestrator.runs.simulation import Assumptions, quorum_comparison
from ripieno.orchestrator.runs.simulation.latency_and_failure_scenario import build_scenario
from ripieno.orchestrator.runs.simulation.leasing_pool import LeasingPool
from ripieno.orchestrator.runs.simulation.recorded_step_metrics import StepRecorder
from ripieno.orchestrator.runs.simulation.recorded_timings import RecordedRun, record_entry
from ripieno.orchestrator.runs.simulation.simulated_training_run import VirtualRun, run_virtually
from ripieno.orchestrator.runs.state_machine_factory import build_core
from ripieno.orchestrator.spec import Spec
from ripieno.orchestrator.spec.specs_for_simulation import replace_train_options
from ripieno.orchestrator.train.strategy.lease_steps import LeaseSteps
from ripieno.trainers.operations.all_reduce_replica import Replica
from tests.support.digits_runs import digits_spec, make_virtual_opener

pytestmark = pytest.mark.slow

EQUAL: dict[str, Any] = {"latency": "constant", "step_seconds": 0.5, "control_seconds": 0.01}
LARGE: dict[str, Any] = {"link_gbps": 1.0, "parameters": 1e7}  # counted at the start of the backward pass


def count_calls(monkeypatch: pytest.MonkeyPatch, owner: type, name: str) -> Counter[str]:
    calls = Counter[str]()
    method = getattr(owner, name)

    def call(*args: Any, **kwargs: Any) -> Any:
        calls[name] += 1
        return method(*args, **kwargs)

    monkeypatch.setattr(owner, name, call)
    return calls


@pytest.fixture
def leased_steps(monkeypatch: pytest.MonkeyPatch) -> Counter[str]:
    return count_calls(monkeypatch, LeaseSteps, "finish_step")


def run_one_quorum(spec: Spec, *, is_leased: bool = True, faults: Faults | None = None, **given: Any) -> VirtualRun:
    scenario = build_scenario(spec, Assumptions(**given))
    protocol = scenario.leased if is_leased else scenario.central
    assert protocol is not None
    spec = replace_train_options(spec, exchange="collective" if is_leased else "central")
    faults = faults or scenario.faults
    return run_virtually(spec, scenario.learner(), latency=protocol.latency, faults=faults, leases=protocol.leases)


@pytest.mark.parametrize("compute", [False, True])
@pytest.mark.parametrize(
    "train",
    [
        {},
        {"exchange": "collective"},
        {"workers": 1},
        {"gradients_per_round": 6},
        {"gradients_per_round": 6, "balance": True, "quorum": "full"},
        {"audit_every": 2},
    ],
    ids=str,
)
def test_every_step_of_an_all_reduce_is_leased(
    tmp_path: Path, leased_steps: Counter[str], train: dict[str, Any], compute: bool
) -> None:
    result = simulate(digits_spec(tmp_path, epochs=1, **train), latency="pareto:2", step_seconds=0.1, compute=compute)
    assert not any(row.failed or row.extrapolated for row in result.rows)
    assert leased_steps.total() == sum(row.rounds for row in result.rows) > 0
    assert "leases" in dict(result.assumed)["protocol"]


@pytest.mark.parametrize("train", [{"exchange": "central"}, {"compression": "top_k"}, {"local_steps": 2}], ids=str)
def test_other_runs_take_no_leased_steps(tmp_path: Path, leased_steps: Counter[str], train: dict[str, Any]) -> None:
    spec = digits_spec(tmp_path, workers=2, epochs=0.5, optimizer={"name": "sgd", "lr": 0.1}, **train)
    result = simulate(spec, **EQUAL, compute=True)
    assert all(row.rounds for row in result.rows)
    assert not leased_steps
    assert "leases" not in dict(result.assumed)["protocol"]


def test_a_plug_in_quorum_gets_no_leases(tmp_path: Path) -> None:
    scenario = build_scenario(digits_spec(tmp_path), Assumptions(**EQUAL))
    assert scenario.choose_protocol("dynamic").leases is not None
    assert scenario.choose_protocol("some_plug_in").leases is None


@pytest.mark.parametrize("exchange", ["central", "collective"])
def test_a_trace_keeps_the_exchange_of_its_run(tmp_path: Path, leased_steps: Counter[str], exchange: str) -> None:
    folder = start(digits_spec(tmp_path, epochs=1, exchange=exchange), open_pool=make_virtual_opener()).folder
    simulate(digits_spec(tmp_path, epochs=1), trace=folder)
    assert bool(leased_steps) == (exchange == "collective")


@pytest.mark.parametrize("given", [{}, LARGE, {"compute": True}], ids=str)
def test_with_equal_workers_both_protocols_give_the_same_points(tmp_path: Path, given: dict[str, Any]) -> None:
    spec = digits_spec(tmp_path)
    leased = run_one_quorum(spec, **EQUAL, **given, aggregate_seconds=0.02)
    central = run_one_quorum(spec, is_leased=False, **EQUAL, **given, aggregate_seconds=0.02)
    assert leased.points == [pytest.approx(point, rel=1e-4) for point in central.points]
    assert (leased.useful, leased.answered) == (central.useful, central.answered)
    assert leased.useful_s == pytest.approx(central.useful_s, rel=1e-4)


@pytest.mark.parametrize("compute", [False, True])
@pytest.mark.parametrize("quorum", ["dbw", "dynamic", "adasync"])
def test_a_quorum_gets_the_signals_of_the_central_exchange(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, quorum: str, compute: bool
) -> None:
    signals: dict[int, Mapping[str, float]] = {}

    def decide(self: object, evidence: Evidence) -> Decision:
        signals[evidence.round] = evidence.signals
        return Decision(evidence.present, "all")

    monkeypatch.setattr(type(make_quorum(quorum)), "decide", decide)
    spec = digits_spec(tmp_path, quorum=quorum, wait_for_retries=False)
    run_one_quorum(spec, is_leased=False, **EQUAL, compute=compute)
    central = dict(signals)
    signals.clear()
    run_one_quorum(spec, **EQUAL, compute=compute)
    assert quorum != "dbw" or "change_norm2" in signals[3]
    for step in range(2, 12):
        noisy = {} if compute else {"loss": signals[step]["loss"]}  # its noise is drawn by work id
        assert signals[step] == pytest.approx({**central[step], **noisy}, rel=1e-3)


@pytest.mark.parametrize("compute", [False, True])
def test_steps_that_are_lost_or_repeated_leave_the_loss_curve_unchanged(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, leased_steps: Counter[str], compute: bool
) -> None:
    spec = digits_spec(tmp_path)
    healthy = run_one_quorum(spec, **EQUAL, compute=compute)
    leased_steps.clear()
    computed = count_calls(monkeypatch, Replica, "step")
    workers = [f"worker-{number}" for number in range(4)]
    faults = Faults(leaves=[(2.8, worker) for worker in workers], joins=[(5.0, worker) for worker in workers])
    crashed = run_one_quorum(spec, faults=faults, **EQUAL, compute=compute)
    assert [point.loss for point in crashed.points] == [point.loss for point in healthy.points]
    assert leased_steps.total() > len(crashed.points)
    if compute:  # once for all members: each leased step, and each repetition of a step before the crash
        repeated = sum(point.now_s < 2.8 for point in crashed.points)
        assert computed.total() == leased_steps.total() + repeated > leased_steps.total()


def test_a_run_whose_every_step_loses_a_worker_has_failed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(quorum_comparison, "MAX_RESULTS", 500)
    spec = digits_spec(tmp_path, workers=32)
    result = simulate(spec, latency="constant", step_seconds=3.0, crash_every_hours=0.001, restart_seconds=0.0)
    assert result.row("full").failed


def test_a_loss_that_diverges_inside_a_lease_ends_the_run(tmp_path: Path) -> None:
    schedule = {"name": "ExponentialLR", "gamma": 1.5}
    spec = digits_spec(tmp_path, batch_size=10, epochs=10, learning_rate_schedule=schedule)
    assert all("diverged" in row.failed for row in simulate(spec, **EQUAL).rows)


@pytest.mark.parametrize("workers", [4, 40])
def test_a_leased_trace_counts_the_backward_pass_once(tmp_path: Path, workers: int) -> None:
    spec = digits_spec(tmp_path, workers=workers, batch_size=5, exchange="collective")
    given = {**EQUAL, **LARGE, "slow": "1:3"}
    scenario = build_scenario(spec, Assumptions(**given))
    assert scenario.leased is not None
    latency, leases = scenario.leased
    assert leases is not None
    learner = scenario.learner()
    pool = LeasingPool(workers, learner.execute, learner.values, latency=latency, gradient_bytes=leases.gradient_bytes)
    found = RecordedRun("r", spec, Timings(), StepRecorder())
    for batch, actions in run_event_loop(build_core(spec, ready=True), pool):
        record_entry(found, batch, actions)
    assert found.leased.backward_share == pytest.approx(leases.backward_share, rel=1e-3)
    for quorum in ("full", {"static": {"k": workers - 1}}):
        other = digits_spec(tmp_path, workers=workers, batch_size=5, exchange="collective", quorum=quorum)
        traced_latency = found.build_leased_latency(workers)
        traced = run_virtually(other, scenario.learner(), latency=traced_latency, faults=Faults(), leases=leases)
        assert traced.now_s == pytest.approx(run_one_quorum(other, **given).now_s, rel=0.01)


def test_a_gradient_may_take_longer_than_a_real_runs_first_time_limit(tmp_path: Path) -> None:
    result = simulate(digits_spec(tmp_path, epochs=1), **{**EQUAL, "step_seconds": 5000.0})
    assert [row.failed for row in result.rows if row.failed] == []


def test_a_balanced_run_gains_what_its_slow_worker_can_add(tmp_path: Path) -> None:
    def predict_s(**train: Any) -> float:
        rows = simulate(digits_spec(tmp_path, epochs=20, **train), **EQUAL, slow="1:3").rows
        return next(row.finish_s for row in rows if row.chosen)

    balanced_s = predict_s(batch_size=10, gradients_per_round=40, balance=True, quorum="dynamic")
    assert 10 * predict_s(batch_size=100) / balanced_s == pytest.approx(2.3, rel=0.1)

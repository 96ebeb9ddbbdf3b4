"""Simulations agree with known results for equal workers, heavy tails and fixed timings."""

from __future__ import annotations

from typing import Any

import pytest

from ripieno import simulate
from ripieno.orchestrator.engine.worker_pools.latency_models import Constant, Latency, Pareto
from ripieno.orchestrator.engine.worker_pools.simulated_pool import Faults, VirtualPool
from ripieno.orchestrator.records.summary.worker_timings import Timings
from ripieno.orchestrator.runs.simulation import Assumptions, CannotSimulate, SimulationResult, simulate_quorums
from ripieno.orchestrator.runs.simulation.noisy_quadratic_model import fit_curve
from ripieno.orchestrator.runs.simulation.recorded_step_metrics import StepRecorder
from ripieno.orchestrator.runs.simulation.recorded_timings import RecordedRun, record_entry
from ripieno.orchestrator.runs.simulation.simulated_gradient_computation import QuadraticLearner
from ripieno.orchestrator.runs.simulation.simulated_training_run import run_virtually
from ripieno.orchestrator.runs.simulation.step_time_measurement import replace_train_options, run_probe
from ripieno.orchestrator.runs.state_machine_factory import build_core
from ripieno.orchestrator.runtime.workers.in_process_task_loading import LocalTask
from ripieno.orchestrator.spec import Quorum, Spec
from tests.support.digits_runs import digits_spec

pytestmark = pytest.mark.slow

FEDERATION = Spec.model_validate({"task": "some:Task", "federate": {"workers": 2, "rounds": 1, "clients": 2}})
FIVE = Quorum.model_validate({"static": {"k": 5}})


@pytest.fixture(scope="module")
def spec(tmp_path_factory: pytest.TempPathFactory) -> Spec:
    return digits_spec(tmp_path_factory.mktemp("state"), batch_size=10, quorum="dynamic", epochs=3)


@pytest.fixture(scope="module")
def tailed(spec: Spec) -> SimulationResult:
    return simulate(spec, workers=16, latency="pareto:1.5", step_seconds=0.1, price=3.6)


def test_with_equal_workers_every_quorum_waits_for_all(spec: Spec) -> None:
    result = simulate(spec, workers=6, latency="constant", step_seconds=0.5, control_seconds=0)
    for row in result.rows:
        assert row.rounds == 60
        assert row.finish_s == pytest.approx(30)
        assert row.goodput == 1
        assert row.busy == pytest.approx(1)


@pytest.mark.parametrize(("wait_for_retries", "speedup"), [(False, 3), (True, 1.8)])
def test_backup_workers_are_faster_with_heavy_tailed_times(spec: Spec, wait_for_retries: bool, speedup: float) -> None:
    spec = replace_train_options(spec, wait_for_retries=wait_for_retries)
    tailed = simulate(spec, workers=16, latency="pareto:1.5", step_seconds=0.1, control_seconds=0)
    full, dynamic = tailed.row("full"), tailed.row("dynamic")
    assert full.target_s is not None
    assert dynamic.target_s is not None
    assert speedup * dynamic.target_s < full.target_s
    assert dynamic.chosen
    assert dynamic.goodput < full.goodput == 1


def test_each_row_is_consistent_with_its_points_and_its_cost(tailed: SimulationResult) -> None:
    for row in tailed.rows:
        assert row.worker_seconds == 16 * row.finish_s
        assert row.cost == pytest.approx(row.worker_seconds / 1000)
        assert row.points[-1].now_s <= row.finish_s
        assert row.loss == row.points[-1].loss
        assert 0 < row.busy <= row.goodput <= 1
    times = [row.target_s for row in tailed.rows if row.target_s is not None]
    assert times == sorted(times)


def test_the_same_seed_gives_the_same_rows_and_another_seed_others(spec: Spec) -> None:
    one, again, other = (
        simulate(
            replace_train_options(spec, epochs=0.5).model_copy(update={"seed": seed}),
            workers=4,
            latency="pareto:1.5",
            step_seconds=0.1,
        )
        for seed in (0, 0, 1)
    )
    assert one == again != other


def test_failures_lose_work_and_time(spec: Spec) -> None:
    short = replace_train_options(spec, epochs=1)
    healthy, faulty = (
        simulate(short, workers=8, latency="constant", step_seconds=0.1, crash_every_hours=hours, restart_seconds=3)
        for hours in (0.0, 0.001)
    )
    for name in ("full", "static 4"):
        assert faulty.row(name).goodput < 1
        assert faulty.row(name).finish_s > healthy.row(name).finish_s
        assert not faulty.row(name).failed


def test_workers_that_restart_at_once_lose_only_their_current_work(spec: Spec) -> None:
    short = replace_train_options(spec, epochs=1)
    result = simulate(
        short, workers=4, latency="constant", step_seconds=0.1, crash_every_hours=0.0005, restart_seconds=0.0
    )
    for row in result.rows:
        assert not row.failed
        assert not row.extrapolated
        assert row.goodput < 1
    assert result.row("full").rounds == 30


def test_real_gradients_give_test_metrics(spec: Spec) -> None:
    result = simulate(
        replace_train_options(spec, epochs=0.5), workers=2, latency="constant", step_seconds=0.1, compute=True
    )
    for row in result.rows:
        assert 0 < row.metrics["test_accuracy"] <= 1
        assert not row.extrapolated


def test_local_steps_are_simulated_with_measured_times(spec: Spec) -> None:
    local = replace_train_options(spec, epochs=1, local_steps=4)
    result = simulate(local, workers=2, latency="constant", compute=True)
    assert "measured here" in dict(result.assumed)["gradients"]
    assert result.row("full").rounds == 15  # of two blocks of 4 · 10 samples
    assert not any(row.failed for row in result.rows)


def test_quorums_that_cannot_interrupt_late_gradients_have_no_row(spec: Spec) -> None:
    interrupted = replace_train_options(spec, late="interrupt", micro_batch_size=5, epochs=1)
    names = {row.quorum for row in simulate(interrupted, workers=2, latency="constant", step_seconds=0.1).rows}
    assert names == {"full", "dynamic", "adasync", "static 1"}


def test_the_probe_measures_a_falling_loss_and_gradient_variance(spec: Spec) -> None:
    steps = run_probe(spec, LocalTask(spec)).watch.steps
    assert len(steps) == 12
    assert steps[-1].loss < steps[0].loss
    for step in steps:
        assert step.k == 8
        assert step.variance is not None
        assert step.variance > 0
        assert step.reach == pytest.approx(10)  # momentum 0.9


def test_micro_batches_do_not_change_the_range_tests_result(spec: Spec) -> None:
    seen = run_probe(spec, LocalTask(spec)).watch
    whole, divided = (
        run_virtually(
            replace_train_options(spec, quorum=FIVE, workers=8, learning_rate_rule="knee", micro_batch_size=size),
            QuadraticLearner(fit_curve(seen.steps), seen.init, batch_size=10, seed=0),
            latency=Latency(Pareto(3.0, 0.2)),
            faults=Faults(),
        )
        for size in (None, 2)
    )
    assert divided.points == whole.points


@pytest.mark.parametrize("quorum", [Quorum.model_validate("full"), FIVE], ids=str)
def test_simulating_a_traced_run_reproduces_its_duration(spec: Spec, quorum: object) -> None:
    variant = replace_train_options(spec, quorum=quorum, workers=8, epochs=10)
    truth = Latency(Pareto(3.0, 0.2), factors={7: 2.0}, by_kind={"aggregate": Constant(0.05), "evaluate": Constant(0)})
    seen = run_probe(spec, LocalTask(spec)).watch

    def learner() -> QuadraticLearner:
        return QuadraticLearner(fit_curve(seen.steps), seen.init, batch_size=10, seed=0)

    core, pool = build_core(variant, ready=True), VirtualPool(8, learner().execute, seed=3, latency=truth)
    found, ended_s = RecordedRun("r", variant, Timings(), StepRecorder()), 0.0
    while not core.finished:
        batch = pool.wait(core.deadline_s)
        actions = core.handle(batch)
        pool.submit(actions.submit)
        record_entry(found, batch, actions)
        ended_s = batch.now_s
    again = run_virtually(variant, learner(), latency=found.latency(8), faults=Faults())
    assert again.now_s == pytest.approx(ended_s, rel=0.05)


@pytest.mark.parametrize(
    ("assumed", "message"),
    [
        ({}, "--latency and --trace"),
        ({"latency": "parteo:1.5"}, "did you mean 'pareto'"),
        ({"latency": "pareto:1"}, "SHAPE above 1"),
        ({"latency": "uniform:2:1"}, "0 < LOW <= HIGH"),
        ({"latency": "exponential:x"}, "not of the form exponential:SPREAD"),
        ({"latency": "constant", "slow": "9:5"}, "--slow 9:5"),
        ({"latency": "constant", "slow": "1.5:5"}, "N:FACTOR"),
        ({"latency": "constant", "step_seconds": 0.0}, "--step-seconds is 0"),
        ({"latency": "constant", "price": -1.0}, "--price is -1"),
        ({"latency": "constant", "step_seconds": 9.0, "crash_every_hours": 0.001}, "--crash-every 0.001"),
    ],
)
def test_an_unsupported_simulation_gives_a_one_line_error(spec: Spec, assumed: dict[str, Any], message: str) -> None:
    with pytest.raises(CannotSimulate) as raised:
        simulate(spec, **assumed)
    assert message in str(raised.value)
    assert raised.value.exit_code == 2


def test_other_verbs_are_not_simulated() -> None:
    with pytest.raises(CannotSimulate, match="is federate"):
        simulate_quorums(FEDERATION, Assumptions("constant"))

"""Synchronous training options, on a quadratic toy problem and a virtual clock."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from itertools import islice
from math import inf
from statistics import median
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from ripieno._shared.loss_scale import GROWTH_INTERVAL, LossScale
from ripieno.orchestrator.engine.components import make_quorum
from ripieno.orchestrator.engine.core.messages import Assignment, Cause, Late, Ref, Result, Row, Work
from ripieno.orchestrator.engine.tensor_store.in_process_store import MemoryValues
from ripieno.orchestrator.engine.worker_pools.event_loop import run_event_loop
from ripieno.orchestrator.engine.worker_pools.in_process_pool import InlinePool
from ripieno.orchestrator.engine.worker_pools.latency_models import Constant, Latency, ShiftedExponential
from ripieno.orchestrator.engine.worker_pools.simulated_pool import VirtualPool
from ripieno.orchestrator.errors import RunFailed
from ripieno.orchestrator.runtime.strategy.learning_rate_scaling import (
    compute_lr_exponent,
    compute_lr_factor,
    list_range_test_ks,
)
from ripieno.orchestrator.train.strategy import Checkpoints, EarlyStopping, Lawa, LearningRate, LocalSteps, SyncTraining
from ripieno.orchestrator.train.strategy.early_stopping import BestVersion
from ripieno.orchestrator.train.strategy.reduce_lr_on_plateau import Plateau
from tests.support.invariant_checking_core import CheckedCore
from tests.support.toy_problems.train import PLATEAU, make_toy_executor, strategy

SLOW_LAST = Latency(
    ShiftedExponential(0.3),
    factors={3: 6.0},
    by_kind={"init": Constant(0.1), "aggregate": Constant(0.01), "evaluate": Constant(0.05)},
)


class Run:
    """A whole run on virtual workers, the fourth of which is slow."""

    def __init__(
        self, training: SyncTraining, quorum: str = "full", workers: int = 4, train_samples: int = 240, **options: Any
    ) -> None:
        self.strategy, self.core = training, CheckedCore(training, make_quorum(quorum, **options), workers=workers)
        self.values, self.rows, self.works = MemoryValues(), list[Row](), list[Work]()
        self.failures: list[Cause] = []
        self.checkpoints: list[tuple[str, ...]] = []
        pool = VirtualPool(workers, make_toy_executor(self.values, train_samples=train_samples), latency=SLOW_LAST)
        while not self.core.finished:
            batch = pool.wait(self.core.deadline_s)
            actions = self.core.handle(batch)
            pool.cancel(actions.cancel)
            pool.submit(actions.submit)
            self.rows.extend(actions.rows)
            self.works.extend(assignment.work for assignment in actions.submit)
            results = (event for event in batch.events if isinstance(event, Result))
            self.failures.extend(result.failure.cause for result in results if result.failure is not None)
            self.checkpoints.append(tuple(training.checkpoints))

    def of(self, metric: str) -> list[float]:
        return [row.metrics[metric] for row in self.rows if metric in row.metrics]

    def list_requested(self, kind: str) -> list[Work]:
        return [work for work in self.works if work.kind == kind]

    def weights(self, ref: Ref) -> Any:
        return self.values.get(ref)["w"]


def test_late_gradients_are_interrupted_and_their_workers_restart_at_once() -> None:
    dropped, interrupted = Run(strategy(), "static", k=3), Run(strategy(late=Late.INTERRUPT), "static", k=3)
    assert Cause.CANCELLED not in dropped.failures
    assert interrupted.failures.count(Cause.CANCELLED) > 5
    assert len(interrupted.list_requested("gradient")) > len(dropped.list_requested("gradient"))
    assert interrupted.of("epoch")[-1] >= 2


def test_the_loss_scale_falls_until_nothing_overflows_and_no_data_are_lost() -> None:
    run = Run(strategy(backward={"precision": "float16"}))
    assert run.of("loss_scale")[-1] == 2.0**10  # the largest scale that never overflows
    assert run.of("epoch") == Run(strategy()).of("epoch")
    assert run.strategy.order == Run(strategy()).strategy.order


def test_the_loss_scale_backs_off_and_doubles_after_the_growth_interval() -> None:
    scale = LossScale()
    first = scale.scale
    scale.record_step(first / 4)
    assert scale.scale == first / 4
    for _ in range(GROWTH_INTERVAL):
        scale.record_step(scale.scale)
    assert scale.scale == first / 2


def test_local_steps_use_their_blocks_and_keep_each_workers_optimizer_state() -> None:
    outer = {"name": "sgd", "lr": 0.7}
    run = Run(strategy(local=LocalSteps(3, outer)))
    assert not run.list_requested("gradient")
    requested = run.list_requested("local_steps")
    assert all(work.params["stop_after"] == 3 for work in requested)
    assert {work.params["optimizer"]["lr"] for work in run.list_requested("aggregate")} == {0.7}  # type: ignore[index, call-overload]
    assert len(requested) == pytest.approx(240 * 2 / 30, abs=4)  # blocks of 3 · 10 samples
    latest = [work for work in requested if "inner" in work.inputs]
    assert len(latest) >= len(requested) - 4


def test_a_partial_step_quorum_collects_every_workers_steps_so_far() -> None:
    """The fourth worker is six times slower and delays no other."""
    outer = {"name": "sgd", "lr": 0.7}
    run = Run(strategy(local=LocalSteps(12, outer), epochs=20), "bell")
    full = Run(strategy(local=LocalSteps(12, outer), epochs=20), "full")
    assert set(run.of("waited_for")[:-2]) == {4.0}  # none is late
    assert 360 < median(run.of("samples")) < 420  # of 480
    assert run.core.state.now_s < full.core.state.now_s / 3
    assert run.of("epoch")[-1] >= 20


def test_a_partial_step_quorum_of_all_workers_equals_full_bit_for_bit() -> None:
    outer = {"name": "sgd", "lr": 0.7}
    run, full = (
        Run(strategy(local=LocalSteps(5, outer)), quorum, **options)
        for quorum, options in (("bell", {"part": 1.0}), ("full", {}))
    )
    assert run.rows == full.rows


def test_the_final_model_is_the_weight_average_if_enabled() -> None:
    plain, averaged = Run(strategy()), Run(strategy(ema=0.9))
    assert averaged.of("loss") == plain.of("loss")  # training is unaffected
    assert plain.strategy.model is not None
    assert averaged.strategy.model is not None
    assert (averaged.weights(averaged.strategy.model.weights) != plain.weights(plain.strategy.model.weights)).any()
    assert averaged.of("validation_loss") != plain.of("validation_loss")


def test_lawa_is_the_mean_of_the_versions_at_its_intervals() -> None:
    run = Run(strategy(lawa=Lawa(3, {"rounds": 4})))
    due = [work for work in run.list_requested("aggregate") if "lawa" in work.params]
    steps = [run.list_requested("aggregate").index(work) + 1 for work in due]
    assert steps == [4, 8, 12]
    assert [len(work.inputs) for work in due] == [6, 7, 8]  # weights, optimizer, four gradients, and those kept
    assert run.strategy.model is not None
    versions = [run.weights(Ref(f"{work.id}.weights")) for work in due]
    assert run.weights(run.strategy.model.weights).tolist() == pytest.approx((sum(versions) / 3).tolist())


def test_early_stopping_ends_the_run_with_its_best_version() -> None:
    """The toy problem soon reaches its noise floor."""
    run = Run(strategy(epochs=500, best=("loss", "min"), stopping=EarlyStopping(4, 0.0), evaluate_every={"rounds": 5}))
    seen = run.of("validation_loss")
    assert run.of("epoch")[-1] < 100
    assert min(seen[-4:]) >= min(seen)
    assert run.of("test_loss")[-1] == pytest.approx(min(seen))  # the toy loss is equal on every split
    assert "best" in run.strategy.checkpoints


def test_an_average_is_evaluated_once_however_often_evaluation_is_due() -> None:
    stopping = EarlyStopping(2, 0.0)
    run = Run(
        strategy(lawa=Lawa(2, {"rounds": 6}), best=("loss", "min"), stopping=stopping, evaluate_every={"rounds": 1})
    )
    weights = [
        work.inputs["weights"] for work in run.list_requested("evaluate") if work.params["split"] == "validation"
    ]
    averages = [ref for ref in weights if ref.endswith("average")]
    assert run.of("epoch")[-1] == 2
    assert len(set(averages)) == 2
    assert len(averages) == 4  # each in two parts


def test_without_patience_the_last_version_is_validated_too_and_may_be_the_best() -> None:
    run = Run(strategy(epochs=1, best=("loss", "min"), evaluate_every={"epochs": 5}))
    assert len(run.of("validation_loss")) == 1
    assert run.strategy.checkpoints["best"] == run.strategy.model


def test_an_unknown_metric_fails_the_run_and_lists_the_known_ones() -> None:
    with pytest.raises(RunFailed, match=r"'f1'.* loss"):
        Run(strategy(best=("f1", "max"), evaluate_every={"rounds": 3}))


def test_epochs_and_intervals_end_on_their_block_despite_rounding() -> None:
    """1.1 · 50 and 3 · 0.1 · 50 are above 55 and 15 in floats."""
    training = strategy(epochs=1.1, checkpoints=Checkpoints({"epochs": 0.1}, 99))
    run = Run(training, train_samples=500, workers=1)
    assert len(run.list_requested("aggregate")) == 55
    assert run.checkpoints[-1] == tuple(f"step-{step:08}" for step in range(5, 56, 5))


def test_the_newest_checkpoints_at_intervals_are_kept() -> None:
    run = Run(strategy(checkpoints=Checkpoints({"rounds": 3}, 2)))
    assert run.checkpoints[-1] == ("step-00000009", "step-00000012")
    assert ("step-00000003",) in run.checkpoints
    assert ("step-00000003", "step-00000006") in run.checkpoints


@given(
    values=st.lists(st.floats(allow_nan=True, allow_infinity=True), min_size=1), mode=st.sampled_from(["max", "min"])
)
def test_the_best_checkpoint_ignores_non_finite_metrics(values: list[float], mode: Any) -> None:
    best = BestVersion()
    for step, value in enumerate(values):
        best.observe(value, step, Ref(f"{step}.weights"), mode, 0.0)
    finite = [value for value in values if abs(value) < float("inf")]
    choose: Callable[[list[float]], float] = max if mode == "max" else min
    if finite:
        assert best.value == choose(finite)
        assert best.weights == f"{best.step}.weights"
    else:
        assert not best.weights


@given(values=st.lists(st.integers(-9, 9)), mode=st.sampled_from(["max", "min"]), min_delta=st.integers(0, 4))
def test_small_improvements_count_once_they_add_up_to_more_than_min_delta(
    values: list[int], mode: Any, min_delta: int
) -> None:
    """As in Keras and Lightning."""
    best, sign = BestVersion(), 1 if mode == "max" else -1
    bar, waited = -inf, 0
    for step, value in enumerate(values):
        best.observe(value, step, Ref(f"{step}.weights"), mode, min_delta)
        bar, waited = (sign * value, 0) if sign * value - min_delta > bar else (bar, waited + 1)
        assert best.waited == waited


@pytest.mark.parametrize(("rule", "p"), [("constant", 0.0), ("proportional", 1.0), ("knee", 0.5)])
def test_the_learning_rate_follows_k_by_its_rule(rule: Any, p: float) -> None:
    """The toy range tests give a rate that grows with the square root of the batch size."""
    run = Run(strategy(workers=4, learning_rate=LearningRate(rule)), "static", k=2)
    assert len(run.list_requested("range_test")) == (3 if rule == "knee" else 0)
    expected = [0.2 * (k / 4) ** p for k in run.of("waited_for")]
    assert run.of("learning_rate") == pytest.approx(expected)
    assert run.strategy.signals["learning_rate_exponent"] == pytest.approx(p)


@given(slope=st.floats(0, 1), scale=st.floats(1e-3, 1e3), ks=st.sets(st.integers(1, 10_000), min_size=2, max_size=4))
def test_the_lr_exponent_is_recovered_from_a_power_law(slope: float, scale: float, ks: set[int]) -> None:
    found = compute_lr_exponent("knee", {k: scale * k**slope for k in ks})
    assert found == pytest.approx(slope, abs=1e-6)
    assert 0 <= found <= 1


@given(workers=st.integers(1, 1000))
def test_range_tests_span_one_to_all_workers_where_the_lr_factor_is_one(workers: int) -> None:
    assert list_range_test_ks(workers)[0] == 1
    assert list_range_test_ks(workers)[-1] == workers
    assert compute_lr_factor(workers, workers, 0.7) == 1.0


def test_a_schedule_is_stepped_each_round_or_each_epoch() -> None:
    schedule = {"name": "StepLR", "step_size": 1}
    counts = {}
    for per in ("round", "epoch"):
        run = Run(strategy(workers=4, learning_rate=LearningRate(schedule=schedule, per=per)))  # type: ignore[arg-type]
        counts[per] = [work.params["scheduled"]["count"] for work in run.list_requested("aggregate")]  # type: ignore[index, call-overload]
    assert counts["round"] == list(range(len(counts["round"])))
    assert counts["epoch"] == [0] * 6 + [1] * 6  # an epoch is 24 blocks, four a step


def test_a_schedule_in_percentages_ends_with_training_for_any_number_of_rounds() -> None:
    schedule = {
        "name": "SequentialLR",
        "milestones": ["25%"],
        "schedulers": [{"name": "CosineAnnealingLR", "T_max": "75%"}],
    }
    for workers, k, rounds in ((1, 1, 48), (4, 4, 12), (4, 2, 24)):
        settings = strategy(learning_rate=LearningRate(schedule=schedule), workers=workers)
        run = Run(settings, "static", k=k, workers=workers)
        steps = 48 // workers
        requested = [work.params["scheduled"] for work in run.list_requested("aggregate")]
        assert [scheduled["count"] for scheduled in requested] == [number * steps // rounds for number in range(rounds)]  # type: ignore[index, call-overload]
        assert requested[0]["schedule"]["milestones"] == [steps // 4]  # type: ignore[index, call-overload]
        assert requested[0]["schedule"]["schedulers"][0]["T_max"] == 3 * steps // 4  # type: ignore[index, call-overload]


def test_a_plateau_lowers_the_learning_rate_of_the_next_steps() -> None:
    run = Run(strategy(learning_rate=LearningRate(plateau=PLATEAU), evaluate_every={"rounds": 2}))
    plateau, expected = Plateau(), []
    for row in run.rows:
        if "learning_rate" in row.metrics:
            expected.append(PLATEAU.reduce({"lr": 0.2}, plateau.lowered)["lr"])
        elif "validation_loss" in row.metrics:
            plateau.observe(row.metrics["validation_loss"], PLATEAU)
    assert run.of("learning_rate") == expected
    assert len(set(expected)) > 1


@pytest.mark.parametrize("overlap", [False, True])
@pytest.mark.parametrize("workers", [2, 3])
def test_a_run_ends_although_the_worker_with_its_last_blocks_is_always_late(overlap: bool, workers: int) -> None:
    training = strategy(local=LocalSteps(2, {"name": "sgd", "lr": 0.7}), overlap=overlap, epochs=1)
    core, execute = (
        CheckedCore(training, make_quorum("bell", part=0.1), workers=workers),
        make_toy_executor(MemoryValues()),
    )

    class Backwards(InlinePool):
        def submit(self, assignments: Sequence[Assignment]) -> None:
            super().submit(assignments[::-1])

    for _ in islice(run_event_loop(core, Backwards(workers, execute, clock=lambda: 0.0)), 1000):
        pass
    assert core.finished

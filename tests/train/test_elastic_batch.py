"""A global batch divided among the present workers: fixed, or growing with them."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import pairwise
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from ripieno.orchestrator.controller.scheduling.speedup_model import add_expected_rate, predict_speeds
from ripieno.orchestrator.engine.components import make_quorum
from ripieno.orchestrator.engine.core.messages import Row
from ripieno.orchestrator.engine.tensor_store.in_process_store import MemoryValues
from ripieno.orchestrator.engine.worker_pools.event_loop import run_event_loop
from ripieno.orchestrator.engine.worker_pools.latency_models import Latency, ShiftedExponential
from ripieno.orchestrator.engine.worker_pools.simulated_pool import Faults, VirtualPool
from ripieno.orchestrator.runtime.strategy.learning_rate_scaling import scale_lr_by_gain
from ripieno.orchestrator.train.strategy import GlobalBatch
from ripieno.orchestrator.train.strategy.elastic_batch_size import NoiseScale
from tests.support.invariant_checking_core import CheckedCore
from tests.support.toy_problems.train import make_toy_executor, strategy

pytestmark = pytest.mark.simulation


Times = Sequence[tuple[float, str]]
MOST = 9
moments = st.lists(st.tuples(st.floats(0, 30), st.sampled_from([f"worker-{number}" for number in range(1, MOST)])))


class Run:
    """A run on the quadratic toy problem and the virtual clock."""

    def __init__(self, shared: GlobalBatch, workers: int, joins: Times = (), leaves: Times = (), **more: Any) -> None:
        self.strategy, values = strategy(shared=shared, **more), MemoryValues()
        core = CheckedCore(self.strategy, make_quorum("full"))
        latency, faults = Latency(ShiftedExponential()), Faults(joins=joins, leaves=leaves)
        pool = VirtualPool(workers, make_toy_executor(values), latency=latency, faults=faults)
        self.rows: list[Row] = [row for _, actions in run_event_loop(core, pool) for row in actions.rows]
        assert self.strategy.model is not None
        self.weights = values.get(self.strategy.model.weights)["w"].tolist()

    def of(self, metric: str) -> list[float]:
        return [row.metrics[metric] for row in self.rows if metric in row.metrics]


EIGHT = GlobalBatch(8, 8)


@given(workers=st.integers(1, MOST), joins=moments, leaves=moments)
def test_weights_do_not_depend_on_membership(workers: int, joins: Times, leaves: Times) -> None:
    assert Run(EIGHT, workers, joins, leaves).weights == Run(EIGHT, 3).weights


def test_the_batch_grows_with_the_workers_up_to_its_maximum() -> None:
    sizes = {workers: Run(GlobalBatch(4, 10), workers).of("samples")[0] / 10 for workers in (1, 2, 3, 4, 6, 12)}
    assert sizes == {1: 4, 2: 4, 3: 6, 4: 4, 6: 6, 12: 10}, "the smallest batch that keeps all workers busy"


def test_the_gain_of_a_larger_batch_scales_progress_and_learning_rate() -> None:
    """An epoch then takes more data, and the learning rate is higher by the same factor."""
    run = Run(GlobalBatch(1, 8), 8, epochs=20)
    gains, rates, epochs = run.of("gain"), run.of("learning_rate"), run.of("epoch")
    assert gains[0] == 1, "no noise estimate yet"
    assert all(1 <= gain <= 8 for gain in gains)
    assert rates == pytest.approx([0.2 * gain for gain in gains])
    assert [after - before for before, after in pairwise([0.0, *epochs])] == pytest.approx(
        [gain / 24 for gain in gains]
    )
    assert epochs[-1] >= 20 - 1 / 24
    assert sum(run.of("samples")) > 20 * 240
    assert run.strategy.state.batches.steps_by_size == {8: len(gains)}


def test_single_gradient_steps_give_no_estimate_of_the_gain() -> None:
    """Otherwise it would never get the second worker that it needs to measure the gain."""
    assert not Run(GlobalBatch(1, 8), 1).of("doubled_speed")
    assert all(1 <= speed <= 2 for speed in Run(GlobalBatch(1, 8), 2).of("doubled_speed"))


@given(variance=st.floats(0, 1e6), norm2=st.floats(0, 1e6), than=st.integers(1, 50), more=st.integers(0, 500))
def test_the_gain_is_between_one_and_the_batch_growth(variance: float, norm2: float, than: int, more: int) -> None:
    noise, gradients = NoiseScale(), than + more
    for _ in range(3):
        noise.observe(10, sum_norm2=10 * (variance + norm2), norm2=variance / 10 + norm2)
    gain = noise.gain(gradients, than)
    assert 1 - 1e-9 <= gain <= gradients / than * (1 + 1e-9)
    assert scale_lr_by_gain(gain, "adamw") ** 2 == pytest.approx(scale_lr_by_gain(gain, "SGD")) == gain


@given(noise=st.floats(0, 100), workers=st.integers(1, 16))
def test_the_controller_predicts_the_speedup_of_more_workers(noise: float, workers: int) -> None:
    """From one measurement and the run's estimate for twice the workers, since gradient noise follows Amdahl's law."""
    scale = NoiseScale(variance=noise, norm2=1.0, seen=1.0)
    counts = [workers, 2 * workers, 4 * workers, 10 * workers]
    true = [scale.gain(count, baseline=1) for count in counts]
    rates = add_expected_rate({workers: true[0]}, workers, true[1] / true[0])
    assert predict_speeds(rates, counts) == pytest.approx(true, rel=1e-3)

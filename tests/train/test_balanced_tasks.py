"""`train.balance` on worker processes, with `Task.sample_costs`. The oracle is the same training on one worker."""

import os
import time

import pytest
import torch

from ripieno.orchestrator.runs.lifecycle.run_lifecycle import start
from ripieno.orchestrator.runs.preflight import check
from ripieno.orchestrator.spec import SpecInvalid
from ripieno.orchestrator.spec.gradient_exchange_selection import choose_exchange
from ripieno.trainers import Context, Split, run_kind
from ripieno.trainers.dry_run.model_and_data_checks import CheckFailed, require_costs
from ripieno.trainers.errors import CostsInvalid
from tests.support.digits_runs import digits_spec, open_inline_pool
from tests.support.digits_task import MixedDigits
from tests.train.test_collective_processes import Watcher, Workers, make_spec, require_replay

pytestmark = pytest.mark.integration


FIXED = {"gradients_per_round": 9, "batch_size": 7, "min_workers": 1, "epochs": 2}


class Costly(MixedDigits):
    def sample_costs(self, data):
        return [1 + 30 * (index % 23 == 0) for index in range(len(data))]

    def order(self, data, samples):
        return samples[torch.randperm(len(samples))]


class Disagreeing(Costly):
    def sample_costs(self, data):
        return [1 + 30 * ((index + os.getpid()) % 23 == 0) for index in range(len(data))]


class Shares(Watcher):
    def __init__(self):
        super().__init__()
        self.shares = {}

    def observe(self, batch, actions):
        super().observe(batch, actions)
        for times in actions.leased:
            self.shares[times.round, times.worker] = self.shares.get((times.round, times.worker), 0) + times.gradients


@pytest.mark.parametrize("loader", [{}, pytest.param({"num_workers": 1}, marks=pytest.mark.soak)])
def test_uneven_plans_give_the_bits_of_one_worker(tmp_path, loader):
    def make(**options):
        spec = make_spec(tmp_path, f"{__name__}:Costly", **FIXED, **options)
        return spec.model_copy(update={"loader": spec.loader.model_copy(update=loader)})

    outcome = start(make(balance=True), open_pool=Workers().open_pool, observers=[watcher := Shares()])
    require_replay(outcome)
    assert len(set(watcher.shares.values())) > 1
    assert outcome.weights_sha256 == start(make(workers=1), open_pool=open_inline_pool).weights_sha256


def test_workers_with_different_costs_end_the_run_and_name_the_cause(tmp_path):
    spec = make_spec(tmp_path, f"{__name__}:Disagreeing", **FIXED, balance=True)
    outcome = start(spec, open_pool=Workers().open_pool)
    assert outcome.outcome == "failed"
    assert "Task.sample_costs" in outcome.reason


@pytest.mark.parametrize(("batch_size", "drop_last"), [(7, False), (7, True), (1, False), (1199, False), (5000, False)])
def test_the_costs_of_a_block_are_those_of_its_samples(batch_size, drop_last):
    context = Context(Costly(), 3)
    costs = torch.tensor(context.task.sample_costs(context.dataset(Split.TRAIN)), dtype=torch.float64)
    outputs, _ = run_kind("block_costs", {}, {"epoch": 1, "batch_size": batch_size, "drop_last": drop_last}, context)
    table = outputs["costs"]["blocks"].tolist()
    blocks = [costs[context.block(1, block, batch_size, drop_last)] for block in range(len(table))]
    assert table == [[len(block) * block.max(), block.sum(), len(block)] for block in blocks]
    assert sum(map(len, blocks)) == (len(costs) // batch_size * batch_size if drop_last else len(costs))


@pytest.mark.parametrize(
    ("spoil", "cause"),
    [
        (lambda costs: costs[1:], "shape"),
        (lambda costs: [*costs[:-1], -2], "-2 for sample 1199"),
        (lambda costs: [None, *costs[1:]], "nan for sample 0"),
        (lambda costs: ["long"] * len(costs), "not a sequence of numbers"),
        (lambda costs: iter(costs), "not a sequence of numbers"),
    ],
)
def test_bad_costs_are_named(spoil, cause):
    class Spoiled(Costly):
        def sample_costs(self, data):
            return spoil(super().sample_costs(data))

    with pytest.raises(CostsInvalid, match=cause):
        Context(Spoiled(), 0).sample_costs()


def test_the_dry_run_refuses_costs_that_change():
    class Timed(Costly):
        def sample_costs(self, data):
            return [time.perf_counter()] * len(data)

    with pytest.raises(CheckFailed, match="other costs when called again"):
        require_costs(Context(Timed(), 0))


@pytest.mark.parametrize(
    ("options", "key"),
    [
        ({}, "train.gradients_per_round: 32"),
        ({"gradients_per_round": 8, "exchange": "central"}, "train.exchange"),
        ({"gradients_per_round": 8, "quorum": {"static": {"k": 7}}}, "train.quorum"),
    ],
)
def test_options_that_cannot_be_balanced_are_refused(options, key):
    with pytest.raises(SpecInvalid, match=key):
        check({"task": f"{__name__}:Costly", "train": {"workers": 4, "batch_size": 64, "balance": True, **options}})


def test_balancing_selects_the_all_reduce_and_replaces_stalled_workers(tmp_path):
    spec = digits_spec(tmp_path, balance=True, gradients_per_round=8)
    train = type(spec.train)(workers=4, balance=True, gradients_per_round=8)
    assert (choose_exchange(spec).path, train.replaces_stalled) == ("collective", True)

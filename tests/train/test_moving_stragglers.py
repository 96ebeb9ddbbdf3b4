"""A slow worker that changes, in virtual time. The oracles are fixed quorums, and the sum of the workers' speeds."""

from __future__ import annotations

from statistics import fmean

import pytest

from ripieno.orchestrator.engine.worker_pools.latency_models import (
    Change,
    Constant,
    Latency,
    LogNormal,
    Pareto,
    hash_to_uniform,
)
from ripieno.orchestrator.runs.simulation.virtual_lease import VirtualLease
from ripieno.orchestrator.train.strategy.step_driver import StepDriver
from tests.support.symbolic_training import BLOCKS_PER_EPOCH, SymbolicArithmetic
from tests.support.virtual_all_reduce import QUICK, Simulation, make_spec

pytestmark = pytest.mark.simulation

GRADIENT_S = 0.16
SLOWDOWN = 4.0
WARM_UP_STEPS = 10
SEEDS = range(10, 15)  # a change costs any quorum up to a slow step, depending on its moment


def move_straggler(workers, period_s, seed=0):
    """Make one worker after another slow."""
    changes = []
    for turn in range(int(400 / period_s)):
        at_s = (turn - seed / 7) * period_s
        changes += [Change(at_s, frozenset(range(workers)), 1.0), Change(at_s, frozenset({turn % workers}), SLOWDOWN)]
    return changes


def train(workers, changes, *, seed=0, steps=120, quorum="dynamic", **options):
    epochs = -(-steps * options.get("gradients_per_round", workers) // BLOCKS_PER_EPOCH)
    spec = make_spec(1e6, workers=workers, epochs=epochs, batch_size=99, quorum=quorum, **options)
    by_kind = dict.fromkeys((*QUICK, "reduce"), Constant(0.005))
    latency = Latency(LogNormal(0.07, GRADIENT_S), changes=changes, by_kind=by_kind)
    world = Simulation(spec, seed, latency=latency, leases={}, arithmetic=SymbolicArithmetic)
    return world.run().require_sound()


def list_steps(world):
    return [closed for actions in world.actions for closed in actions.closed]


def measure_rate(world):
    """Return the gradients per second after the warm-up."""
    before, *steps = list_steps(world)[WARM_UP_STEPS:]
    return sum(step.arrived for step in steps) / (steps[-1].closed_s - before.closed_s)


def measure_time_s(world):
    first, *_, last = list_steps(world)
    return last.closed_s - first.closed_s


def make_slow(*workers, at_s=0.0, factor=SLOWDOWN):
    return Change(at_s, frozenset(workers), factor)


def vary_batches(monkeypatch, costs, seed):
    """Make a gradient's time depend on its block, without telling the run."""
    draw = VirtualLease._draw_seconds

    def draw_by_block(self, kind, rank, key, *others):
        blocks = [block for block, job in self._plan.jobs.items() if job.id == key and kind == "gradient"]
        cost = costs.seconds(hash_to_uniform(seed, blocks[0])) if blocks else 1.0
        return cost * draw(self, kind, rank, key, *others)

    monkeypatch.setattr(VirtualLease, "_draw_seconds", draw_by_block)


@pytest.mark.parametrize("period_s", [2.0, 4.0, 15.0])
@pytest.mark.parametrize("workers", [2, 4, 8])
def test_the_default_keeps_up_with_the_best_fixed_quorum(workers, period_s):
    def measure(quorum):
        runs = (train(workers, move_straggler(workers, period_s, seed), seed=seed, quorum=quorum) for seed in SEEDS)
        return fmean(map(measure_rate, runs))

    best = measure({"static": {"k": workers - 1}})
    assert measure("dynamic") >= 0.95 * best
    assert measure("full") < 0.7 * best


@pytest.mark.parametrize("workers", [2, 8])
def test_a_straggler_is_skipped_within_a_few_steps_and_counted_again_after_it(workers):
    steps = list_steps(train(workers, [make_slow(1, at_s=6.0), make_slow(1, at_s=14.0, factor=1.0)]))
    assert sum(step.closed_s - step.opened_s > 2 * GRADIENT_S for step in steps if step.opened_s > 5.0) <= 3
    assert sum(step.arrived < workers for step in steps if 7.0 < step.opened_s < 14.0) > 20
    assert fmean(step.arrived for step in steps if step.opened_s > 16.5) > workers - 0.1


@pytest.mark.parametrize("workers", [2, 4, 16])
def test_equal_workers_lose_at_most_3_percent(workers):
    assert measure_rate(train(workers, [])) >= 0.97 * measure_rate(train(workers, [], quorum="full"))


def test_workers_that_slow_down_together_are_all_counted():
    changes = [make_slow(0, 1, at_s=4.0 * turn, factor=3.0 if turn % 2 else 1.0) for turn in range(20)]
    assert measure_rate(train(2, changes)) >= 0.97 * measure_rate(train(2, changes, quorum="full"))


@pytest.mark.parametrize(("workers", "gradients"), [(2, 5), (4, 13), (8, 29)])
@pytest.mark.parametrize(("period_s", "share"), [(4.0, 0.7), (15.0, 0.8)])
def test_balanced_steps_use_the_speed_of_a_straggler_that_moves(workers, gradients, period_s, share):
    options = {"balance": True, "gradients_per_round": gradients, "steps": 60}
    changes = move_straggler(workers, period_s)
    ours = train(workers, changes, **options)
    limit = (workers - 1 + 1 / SLOWDOWN) / GRADIENT_S
    assert measure_rate(ours) >= share * limit
    assert ours.weights == train(workers, [], quorum="full", **options).weights


@pytest.mark.parametrize("workers", [2, 4])
def test_workers_that_are_done_take_over_in_the_first_slow_step(workers):
    options = {"balance": True, "gradients_per_round": 4 * workers, "steps": 30}

    def find_longest_s(**more):
        steps = list_steps(train(workers, [make_slow(1, at_s=6.0)], **options, **more))
        return max(step.closed_s - step.opened_s for step in steps[1:])

    assert find_longest_s() < 0.65 * find_longest_s(quorum="full")


@pytest.mark.parametrize("costs", [LogNormal(0.5), LogNormal(1.0), Pareto(1.5)], ids=str)
@pytest.mark.parametrize("workers", [2, 4])
def test_long_batches_of_unknown_cost_are_rarely_taken_over(monkeypatch, workers, costs):
    options = {"balance": True, "gradients_per_round": 4 * workers, "steps": 250}
    vary_batches(monkeypatch, costs, seed=20)
    ours = train(workers, [], **options)
    monkeypatch.setattr(StepDriver, "watch_parts", lambda self, rule, read_parts: rule)
    assert measure_time_s(ours) <= 1.03 * measure_time_s(train(workers, [], **options))

"""`train.balance` on virtual workers: the plan changes the time of a step, never its gradients."""

from __future__ import annotations

from dataclasses import dataclass
from statistics import fmean

import pytest

from ripieno.orchestrator.engine.worker_pools.latency_models import Change, Constant, Latency, LogNormal
from ripieno.orchestrator.runs.simulation.virtual_lease import VirtualLease
from tests.support.symbolic_training import BLOCKS_PER_EPOCH, SymbolicArithmetic, get_block_cost
from tests.support.virtual_all_reduce import QUICK, Simulation, make_spec

pytestmark = pytest.mark.simulation


GRADIENTS = 32


@dataclass
class Run:
    step_s: float  # after the speeds are known
    shares: list[int]  # the gradients of each worker
    world: Simulation


def train(monkeypatch, *, factors=None, changes=(), model=None, pace=None, **options):
    """`pace` gives the true time of a block; the task reports `get_block_cost` as its cost."""
    if pace is not None:
        draw = VirtualLease._draw_seconds

        def draw_by_block(self, kind, rank, key, *others):
            blocks = [block for block, job in self._plan.jobs.items() if job.id == key and kind == "gradient"]
            return draw(self, kind, rank, key, *others) * (pace(blocks[0] % BLOCKS_PER_EPOCH) if blocks else 1.0)

        monkeypatch.setattr(VirtualLease, "_draw_seconds", draw_by_block)
    spec = make_spec(1e6, **{"gradients_per_round": GRADIENTS, "balance": True, "epochs": 24, **options})
    by_kind = dict.fromkeys((*QUICK, "reduce"), Constant(1e-4))
    latency = Latency(model or Constant(0.1), factors=factors or {}, changes=changes, by_kind=by_kind)
    world = Simulation(spec, latency=latency, leases={}, arithmetic=SymbolicArithmetic).run().require_sound()
    monkeypatch.undo()
    closed = [round_ for actions in world.actions for round_ in actions.closed if round_.round > 20]
    shares = {}
    for times in (times for actions in world.actions for times in actions.leased if not times.is_late):
        shares.setdefault(times.worker, []).append(times.gradients)
    return Run(fmean(r.closed_s - r.opened_s for r in closed), [sum(shares[name]) for name in sorted(shares)], world)


@pytest.mark.parametrize("noise", [0.0, 0.03])
def test_equal_workers_with_equal_batches_keep_equal_shares(monkeypatch, noise):
    run = train(monkeypatch, model=LogNormal(noise, 0.1), batch_size=99)  # this size has no costs
    assert len(set(run.shares)) == 1


@pytest.mark.parametrize(("slowdown", "speedup"), [(1.5, 1.25), (3.0, 2.2)])
def test_a_slow_worker_computes_less_and_nothing_is_discarded(monkeypatch, slowdown, speedup):
    run = train(monkeypatch, factors={2: slowdown}, batch_size=99)
    assert 0.8 * slowdown / run.step_s >= speedup
    assert run.world.weights == train(monkeypatch, batch_size=99, balance=False).world.weights
    assert not any(times.is_late for actions in run.world.actions for times in actions.leased)


def test_the_shares_follow_a_worker_that_becomes_slow(monkeypatch):
    run = train(monkeypatch, changes=[Change(4.0, frozenset({1}), 2.0)], batch_size=99, quorum="full")
    assert run.step_s < 1.05  # instead of 1.6


def test_unequal_batches_end_together(monkeypatch):
    run = train(monkeypatch, pace=get_block_cost)
    unaware = train(monkeypatch, pace=get_block_cost, batch_size=99)
    limit_s = 0.1 * fmean(map(get_block_cost, range(BLOCKS_PER_EPOCH))) * GRADIENTS / 4
    assert run.step_s < 1.03 * limit_s < unaware.step_s / 1.1
    assert run.world.weights == unaware.world.weights


def test_wrong_costs_are_soon_ignored(monkeypatch):
    assert train(monkeypatch, pace=lambda block: 1.0).step_s == pytest.approx(0.8, rel=0.01)

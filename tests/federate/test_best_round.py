"""`federate.keep_best` under faults, kills and slow validation, in every federated strategy."""

from dataclasses import replace

import pytest

from ripieno.orchestrator.engine.worker_pools.latency_models import Constant
from tests.federate.strategy import test_federation
from tests.support.resumable_scenario import MANY_FAULTS, CrashInjector, Scenario, run_to_end
from tests.support.toy_problems.registry import CASES
from tests.support.toy_problems.toy_problem import Case

pytestmark = [
    pytest.mark.simulation,
    pytest.mark.slow,
    pytest.mark.parametrize(
        "name", ["federate fedlaw full", "federate sites", "federate sites by secure sums", "federate buffered"]
    ),
]


def build_strategy(name):
    """Return a strategy that keeps the highest loss, which is that of an early round."""
    plain = CASES[name].strategy()
    rounds = replace(plain.settings.rounds, rounds=5, evaluate_every=1)
    return type(plain)(replace(plain.settings, rounds=rounds, keep_best=("loss", "max")))


def test_no_round_is_skipped_when_validation_is_slower_than_training(name, monkeypatch):
    monkeypatch.setitem(test_federation.QUICK, "evaluate", Constant(30.0))
    strategy = build_strategy(name)
    history = test_federation.run(strategy, CASES[name].quorum())
    *validated, _ = (row for row in history.rows if "validation_loss" in row.metrics)
    losses = [row.metrics["validation_loss"] for row in validated]
    assert [row.step for row in validated] == [1, 2, 3, 4, 5]
    assert strategy.final_metrics["validation_loss"] == max(losses) > losses[-1]


def test_a_killed_run_keeps_the_same_round(name, tmp_path_factory):
    case = Case(lambda: build_strategy(name), CASES[name].quorum, CASES[name].kinds)

    def finish(injector):
        scenario = Scenario(tmp_path_factory.mktemp("run"), case, MANY_FAULTS, seed=7)
        return run_to_end(scenario, injector, survives=True, torn=None)

    _, weights = finish(whole := CrashInjector())
    assert finish(CrashInjector([("appended", whole.passed["appended"] * 3 // 4)])) == (1, weights)

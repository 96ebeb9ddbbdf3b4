"""Single decisions of each quorum."""

from __future__ import annotations

import re
from typing import Any, cast

import pytest

from ripieno.orchestrator.engine.components import QUORUMS, make_quorum
from ripieno.orchestrator.engine.core.messages import Arrivals, Decision, Evidence, RoundTrip
from ripieno.orchestrator.train import backup_workers as quorum
from ripieno.orchestrator.train.backup_workers.adasync_quorum import AdaSync
from ripieno.orchestrator.train.backup_workers.dynamic_backup_workers import Dynamic
from ripieno.orchestrator.train.backup_workers.fixed_backup_workers import First, Full, Static
from ripieno.orchestrator.train.backup_workers.fixed_batch_deadline import FixedBatchDeadline
from ripieno.orchestrator.train.backup_workers.max_throughput_quorum import Rate
from ripieno.orchestrator.train.backup_workers.original_dynamic_backup_workers import Dbw
from ripieno.orchestrator.train.backup_workers.worker_speed_and_batch_cost import find_causes

STEP = {"loss": 1.0, "sum_norm2": 20.0, "norm2": 1.0, "k": 4, "learning_rate": 0.1, "momentum": 0.0}


def evidence(n: int = 4, **changes: Any) -> Evidence:
    """n equally fast workers after a step."""
    trips = {f"w{i}": [RoundTrip(1.0, 1.0, True)] for i in range(n)}
    plain = Evidence(1, 0.0, 2.0, n, n, 1, trips, [Arrivals(0, [1.0] * n)], {}, STEP, None, 0)
    return plain._replace(**changes)


def test_full_and_static_quorums() -> None:
    assert Full().decide(evidence()) == Decision(4, "all 4 present")
    assert First().decide(evidence()).wait_for == 1
    assert "3 of 4" in Static(3).decide(evidence()).why
    assert Static(9).decide(evidence()) == Decision(4, "static k = 9, but only 4 present")


@pytest.mark.parametrize("policy", [Dynamic(), Dbw(), AdaSync()], ids=repr)
def test_without_statistics_all_workers_are_awaited_with_a_reason(policy: Any) -> None:
    decision = policy.decide(evidence(signals={}))
    assert decision.wait_for == 4
    assert "no statistics yet" in decision.why


def test_the_rate_quorum_needs_only_one_closed_round() -> None:
    assert "no statistics yet" in Rate().decide(evidence(arrivals=[])).why
    assert Rate().decide(evidence(signals={}, arrivals=[Arrivals(0, [1.0, 1.0, 1.0, 9.0])])).wait_for == 3


def test_dynamic_reports_the_numbers_behind_its_decision() -> None:
    slow = {f"w{i}": [RoundTrip(1.0, 9.0 if i == 3 else 1.0, True)] for i in range(4)}
    decision = Dynamic().decide(evidence(round_trips=slow))
    assert decision.wait_for == 3
    assert re.findall(r"[\d.]+", decision.why) == ["1.00", "9.00", "1", "0.0444"]  # T(k), T(n), gap, noise


def test_the_first_round_of_dynamic_does_not_wait_for_stragglers_for_ever() -> None:
    first = Dynamic().decide(evidence(8, signals={}, opened_s=1.0, now_s=1.5))
    assert (first.wait_for, first.deadline_s, first.at_least) == (8, 2.0, 4)
    second = Dynamic().decide(evidence(8, signals={}, round=2, memory=first.memory))
    assert (second.wait_for, second.deadline_s) == (8, None)


def test_each_step_updates_the_estimates_once() -> None:
    first = Dynamic().decide(evidence())
    again = Dynamic().decide(evidence(memory=first.memory, present=3))
    later = Dynamic().decide(evidence(memory=first.memory, round=5))
    assert [len(cast(Any, decision.memory)["losses"]) for decision in (first, again, later)] == [1, 1, 2]


def test_a_diverged_step_does_not_update_the_estimates() -> None:
    first = Dynamic().decide(evidence())
    blown = Dynamic().decide(evidence(memory=first.memory, round=2, signals=STEP | {"norm2": float("nan")}))
    assert blown.wait_for == first.wait_for
    assert cast(Any, blown.memory)["losses"] == cast(Any, first.memory)["losses"]


def test_times_are_refreshed_every_fourth_round_and_when_the_number_of_workers_changed() -> None:
    def times(decision: Any) -> Any:
        return cast(Any, decision.memory)["times"]["seconds"]

    slower = {f"w{i}": [RoundTrip(3.0, 2.0, True)] for i in range(5)}
    slowest = {f"w{i}": [RoundTrip(3.0, 4.0, True)] for i in range(6)}
    decision = Dynamic().decide(evidence())
    for round_ in (2, 3, 4):
        decision = Dynamic().decide(evidence(memory=decision.memory, round=round_, round_trips=slower))
        assert times(decision) == [1.0] * 4
    fifth = Dynamic().decide(evidence(memory=decision.memory, round=5, round_trips=slower))
    assert times(fifth) == [2.0] * 4
    joined = Dynamic().decide(evidence(5, memory=decision.memory, round=4, round_trips=slower))
    assert times(joined) == [2.0] * 5
    another = Dynamic().decide(evidence(6, memory=joined.memory, round=4, round_trips=slowest))
    assert set(times(another)) == {2.0}  # at most once per round, however many join
    next_round = Dynamic().decide(evidence(6, memory=joined.memory, round=5, round_trips=slowest))
    assert times(next_round) == [4.0] * 6


def test_a_known_loss_floor_raises_k() -> None:
    trips = {f"w{i}": [RoundTrip(1.0, 1.0 + 0.1 * i, True)] for i in range(16)}
    noisy = STEP | {"sum_norm2": 40.0, "learning_rate": 0.5}
    few = Dynamic(aim="loss").decide(evidence(16, round_trips=trips, signals=noisy | {"loss": 5.0}))
    more = Dynamic(loss_floor=4.0, aim="loss").decide(evidence(16, round_trips=trips, signals=noisy | {"loss": 5.0}))
    assert few.wait_for < more.wait_for


def test_dbw_waits_for_one_more_when_the_loss_rose() -> None:
    policy = Dbw()
    uneven = [Arrivals(4, [0.1, 5.0, 5.0, 5.0])] * 3
    steps = [STEP | {"loss": 1.0, "k": 1, "change_norm2": 0.01, "norm2": 1.0}] * 3
    memory = None
    for number, step in enumerate(steps):
        decision = policy.decide(
            evidence(round=number, memory=memory, signals=step | {"loss": 1 - 0.09 * number}, arrivals=uneven)
        )
        memory = decision.memory
    rose = policy.decide(evidence(round=3, memory=memory, signals=steps[0] | {"loss": 0.9}, arrivals=uneven))
    assert decision.wait_for == 1
    assert rose.wait_for >= 2


def test_adasync_waits_for_all_when_a_loss_is_not_positive() -> None:
    decision = AdaSync().decide(evidence(signals={"loss": -1.0}))
    assert decision.wait_for == 4
    assert "positive" in decision.why


def test_every_quorum_can_be_built_by_name() -> None:
    for name, quorum_class in QUORUMS.items():
        options = {"k": 2} if name == "static" else {}
        assert make_quorum(name, **options) == quorum_class(**options)


@pytest.mark.parametrize(
    ("name", "options", "named"),
    [
        ("dinamic", {}, r"'dinamic'.*full, static, dynamic, dbw, rate, adasync, bell, first"),
        ("static", {}, r"'static'.*missing.*'k'"),
        ("static", {"k": 0}, r"static.*k >= 1.*k = 0"),
        ("full", {"k": 3}, r"'full'.*unexpected.*'k'.*none"),
        ("adasync", {"k0": 0}, r"adasync.*k0 >= 1.*k0 = 0"),
        ("dynamic", {"loss_floor": float("nan")}, r"dynamic.*loss_floor.*nan"),
        ("dbw", {"curvature": "hessian"}, r"dbw.*curvature.*losses.*steps.*'hessian'"),
    ],
)
def test_invalid_options_are_rejected_by_name(name: str, options: dict[str, Any], named: str) -> None:
    with pytest.raises(ValueError, match=named):
        make_quorum(name, **options)


def test_all_registered_names_exist() -> None:
    assert {quorum_class.__module__.rpartition(".")[0] for quorum_class in QUORUMS.values()} == {quorum.__name__}


def test_a_first_step_that_compiles_does_not_set_the_stall_limit() -> None:
    trips = [RoundTrip(60.0 + step, 1.0 if step else 60.0, True) for step in range(10)]
    shown = evidence(2, round_trips={"w0": trips, "w1": trips})
    assert find_causes(shown).deadline_s == 2
    decision = FixedBatchDeadline().decide(shown)
    for trip in trips:
        decision = FixedBatchDeadline().decide(shown._replace(opened_s=trip.ended_s, memory=decision.memory))
    assert decision.deadline_s == trips[-1].ended_s + 2

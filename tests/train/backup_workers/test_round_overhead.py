"""Quorums count exchange and optimizer step as part of a round, and check their predictions against measured rounds."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from statistics import fmean
from typing import Any

import pytest

from ripieno.orchestrator.engine.components import make_quorum
from ripieno.orchestrator.engine.core.messages import PREPARE, Arrivals, ClosedRound, Decision, Json, RoundTrip
from ripieno.orchestrator.engine.worker_pools.latency_models import (
    Change,
    Constant,
    Latency,
    LogNormal,
    ShiftedExponential,
)
from ripieno.orchestrator.spec import Spec
from tests.support.recorded_events import make_spec, simulate_run
from tests.train.backup_workers.test_policies import STEP, evidence

FREE = {"init": Constant(0.0), "evaluate": Constant(0.0), PREPARE: Constant(0.0)}
ONE_ON_THE_ENGINES_HOST = Latency(
    ShiftedExponential(0.1, 0.1), factors={0: 0.1}, by_kind={**FREE, "aggregate": Constant(0.15)}
)


def play(spec: Spec, latency: Latency) -> list[ClosedRound]:
    return [closed for _, actions in simulate_run(spec, latency) for closed in actions.closed]


@pytest.mark.parametrize("quorum", ["dynamic", "rate"])
def test_a_fast_link_to_one_worker_does_not_lengthen_an_epoch(quorum: str) -> None:
    rounds, full = (play(make_spec(quorum=name, epochs=2), ONE_ON_THE_ENGINES_HOST) for name in (quorum, "full"))
    assert rounds[-1].closed_s <= 1.05 * full[-1].closed_s


@pytest.mark.parametrize("quorum", ["dynamic", "rate"])
def test_a_real_straggler_is_still_not_waited_for(quorum: str) -> None:
    latency = Latency(Constant(0.5), factors={3: 3.0}, by_kind={**FREE, "aggregate": Constant(0.65)})
    assert {closed.wait_for for closed in play(make_spec(quorum=quorum), latency)[3:-1]} == {3}


@pytest.mark.parametrize("quorum", ["dynamic", "rate"])
@pytest.mark.parametrize(("slowest_s", "wait_for"), [(0.51, 3), (0.17, 4), (0.25, 4)])
def test_an_overlapped_exchange_counts_the_remaining_backward_time(
    quorum: str, slowest_s: float, wait_for: int
) -> None:
    answers_s = [0.17, 0.17, 0.17, slowest_s]
    seen = evidence(
        round_trips={f"w{at}": [RoundTrip(1.0, seconds, True)] for at, seconds in enumerate(answers_s)},
        arrivals=[Arrivals(0, answers_s)],
        signals={**STEP, "remaining_ratio": 2.0, "exchange_s": 0.65},
        tails_s=[100.0],
    )
    assert make_quorum(quorum).decide(seen).wait_for == wait_for


@pytest.mark.parametrize("busy_s", [0.8, 1.0, 1.2, 1.4, 1.6, 3.0])
@pytest.mark.parametrize("retries", [False, True])
@pytest.mark.slow
def test_bad_rounds_with_one_result_do_not_make_dynamic_wait_for_the_straggler(busy_s: float, retries: bool) -> None:
    """For a moment the machine is busy: k = 1 looks best, but is slower than the first rounds that waited for all."""
    one, others = frozenset({0}), frozenset({1, 2})
    changes = [Change(2.0, one, 1.6), Change(2.0, others, 9.0), Change(2.0 + busy_s, one | others, 1.0)]
    latency = Latency(Constant(0.05), factors={3: 5.0}, changes=changes, by_kind={**FREE, "aggregate": Constant(0.02)})
    rounds = play(make_spec(epochs=6, wait_for_retries=retries), latency)
    assert retries or sum(closed.wait_for == 1 for closed in rounds) >= 4
    later = [closed.wait_for for closed in rounds[:-1] if closed.opened_s > 4.0 + busy_s]
    assert max(later) == 3
    assert fmean(later) > 2.8


@pytest.mark.parametrize(
    ("workers", "model", "tail_s", "epochs"),
    [
        (2, ShiftedExponential(0.1, 0.1), 0.0, 3),
        (4, Constant(0.1), 0.0, 3),
        (4, Constant(0.1), 0.1, 3),
        (4, LogNormal(0.3, 0.1), 0.1, 10),
        (4, ShiftedExponential(0.7, 0.1), 0.1, 60),
        (8, ShiftedExponential(0.7, 0.1), 0.0, 60),
        (8, LogNormal(0.3, 0.1), 0.0, 60),
    ],
)
@pytest.mark.slow
def test_with_equal_workers_dynamic_is_not_slower_than_full(
    workers: int, model: Any, tail_s: float, epochs: int
) -> None:
    latency = Latency(model, by_kind={**FREE, "aggregate": Constant(tail_s)})
    dynamic, full = (
        play(make_spec(workers=workers, quorum=name, epochs=epochs), latency) for name in ("dynamic", "full")
    )
    assert dynamic[-1].closed_s <= 1.005 * full[-1].closed_s  # the two runs draw different durations


def decide_rounds(
    quorum: str, took_s: Callable[[int, int], float], rounds: int, answers_s: Sequence[float] = (1.0, 9.0, 9.0, 9.0)
) -> list[Decision]:
    """Round trips always take `answers_s`, but a round really takes `took_s(number, k)`."""
    trips = {f"w{at}": [RoundTrip(1.0, seconds, True)] for at, seconds in enumerate(answers_s)}
    decisions, now_s = list[Decision](), 0.0
    memory: Json = None
    for number in range(rounds):
        seen = evidence(round_trips=trips, arrivals=[Arrivals(0, [*answers_s])], tails_s=[0.1], memory=memory)
        decision = make_quorum(quorum).decide(seen._replace(round=number, opened_s=now_s, now_s=now_s + 1))
        decisions.append(decision)
        now_s, memory = min(now_s + took_s(number, decision.wait_for), decision.deadline_s or 1e99), decision.memory
    return decisions


@pytest.mark.parametrize("quorum", ["dynamic", "rate"])
def test_the_quorum_waits_for_all_if_late_workers_cause_contention(quorum: str) -> None:
    decisions = decide_rounds(quorum, lambda number, k: 9.1 if k == 4 else 4.0, 60)
    assert [decision.wait_for for decision in decisions] == [1] * 5 + [4] * 55


@pytest.mark.parametrize("quorum", ["dynamic", "rate"])
def test_a_straggler_that_appears_during_the_fallback_costs_one_bounded_round(quorum: str) -> None:
    decisions = decide_rounds(quorum, lambda number, k: 4.0 if k < 4 else 9.1 if number < 10 else 1e6, 40)
    assert decisions[10].deadline_s is not None
    assert decisions[10].at_least == 1
    assert {decision.wait_for for decision in decisions[11:]} == {1}


@pytest.mark.parametrize("quorum", ["dynamic", "rate"])
def test_a_slow_k_is_replaced_by_the_next_best_and_not_by_waiting_for_all(quorum: str) -> None:
    decisions = decide_rounds(quorum, lambda number, k: 20.1 if k == 4 else 6.0, 40, [1.0, 4.0, 4.0, 20.0])
    assert [decision.wait_for for decision in decisions] == [1] * 5 + [3] * 35


@pytest.mark.parametrize("quorum", ["dynamic", "rate"])
@pytest.mark.parametrize(("full_s", "probes"), [(30.0, 2), (17.0, 6)])
def test_a_rejected_k_is_restored_once_waiting_for_all_proves_slower(quorum: str, full_s: float, probes: int) -> None:
    decisions = decide_rounds(quorum, lambda number, k: full_s if k == 4 else 4.0, 40)
    assert [decision.wait_for for decision in decisions] == [1] * 5 + [4] * probes + [1] * (35 - probes)


def test_a_rejected_k_is_tried_again_later() -> None:
    decisions = decide_rounds("rate", lambda number, k: 9.1 if k == 4 else 4.0 if number < 10 else 1.1, 270)
    assert [decision.wait_for for decision in decisions] == [1] * 5 + [4] * 250 + [1] * 15


@pytest.mark.parametrize(
    ("train", "steps", "rate_steps"),
    [
        ({}, [], [0, 1, 3, 7, 15, 31, 47]),
        ({"quorum": "dbw"}, [*range(50)], []),
        ({"quorum": "full"}, [], []),
        ({"workers": 1, "epochs": 0.5}, [], []),
    ],
)
def test_costly_statistics_are_computed_only_as_often_as_the_quorum_needs_them(
    train: dict[str, Any], steps: list[int], rate_steps: list[int]
) -> None:
    spec = make_spec(**{"epochs": 3, **train})
    submitted = [item.work for _, actions in simulate_run(spec, Latency(Constant(0.1))) for item in actions.submit]
    aggregates = [work for work in submitted if work.kind == "aggregate"][:50]
    assert [step for step, work in enumerate(aggregates) if work.params["keep_mean"]] == steps
    assert [step for step, work in enumerate(aggregates) if "measure_rate" in work.params] == rate_steps
    compared = [step for step, work in enumerate(aggregates) if "previous_mean" in work.inputs]
    assert compared == [step for step in steps if step - 1 in steps]


@pytest.mark.parametrize("start_s", [10.0, 11.0, 12.0, 13.0])
@pytest.mark.parametrize("factor", [3.0, 10.0])
def test_dynamic_waits_only_once_for_a_new_straggler(start_s: float, factor: float) -> None:
    changes = [Change(start_s, frozenset({3}), factor)]
    latency = Latency(Constant(0.6), changes=changes, by_kind={**FREE, "aggregate": Constant(0.4)})
    rounds = play(make_spec(epochs=1.2), latency)[:-1]
    assert rounds[-1].opened_s > start_s + 15
    assert sum(closed.closed_s - closed.opened_s > 1.5 for closed in rounds) == 1


@pytest.mark.parametrize(
    ("quorum", "compares"),
    [("dynamic", False), ({"dynamic": {"aim": "loss"}}, True)],
)
def test_steps_with_one_gradient_are_compared_only_if_the_quorum_reads_the_variance(
    quorum: Any, compares: bool
) -> None:
    spec = make_spec(epochs=3, workers=2, quorum=quorum)
    run = simulate_run(spec, Latency(Constant(0.1), factors={1: 10.0}))
    steps = [item.work.params for _, actions in run for item in actions.submit if item.work.kind == "aggregate"]
    single = [step["keep_mean"] for step in steps if len(step["gradients"]) == 1]
    assert len(single) > 0.8 * len(steps)
    assert set(single) == {compares}

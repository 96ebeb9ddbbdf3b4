"""Contract tests for every registered quorum."""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence

import pytest
from hypothesis import given
from hypothesis import strategies as st

from ripieno.orchestrator.engine.components import QUORUMS, make_quorum
from ripieno.orchestrator.engine.core.engine_interfaces import Quorum
from ripieno.orchestrator.engine.core.messages import Arrivals, Decision, Evidence, Json, RoundTrip
from ripieno.testing.random_quorum_inputs import evidences, histories

pytestmark = pytest.mark.filterwarnings("error::RuntimeWarning")

OPTIONS: Mapping[str, Mapping[str, object]] = {"static": {"k": 3}}
"""Required options, by quorum."""


@pytest.fixture(params=sorted(QUORUMS), scope="module")
def quorum(request: pytest.FixtureRequest) -> Quorum:
    return make_quorum(request.param, **OPTIONS.get(request.param, {}))


def decide_all(quorum: Quorum, history: Sequence[Evidence]) -> list[Decision]:
    """Decide on each evidence in turn, passing on the previous decision's memory."""
    memory: Json = None
    decisions = []
    for evidence in history:
        decisions.append(quorum.decide(evidence._replace(memory=memory)))
        memory = decisions[-1].memory
    return decisions


@given(history=histories)
def test_decisions_are_feasible_explained_and_deterministic(quorum: Quorum, history: list[Evidence]) -> None:
    """The memory must survive a JSON round trip."""
    before = repr(history)
    memory: Json = None
    for evidence, decision in zip(history, decide_all(quorum, history), strict=True):
        assert type(decision.wait_for) is int
        assert 1 <= decision.at_least <= decision.wait_for <= evidence.present
        assert decision.deadline_s is None or decision.deadline_s >= evidence.now_s
        assert decision.why.strip()
        assert "\n" not in decision.why
        assert quorum.decide(evidence._replace(memory=memory)) == decision
        memory = json.loads(json.dumps(decision.memory, allow_nan=False))
        assert memory == decision.memory
    assert repr(history) == before


@given(history=histories, exponent=st.integers(-10, 10))
def test_decisions_are_invariant_to_worker_order_and_time_unit(
    quorum: Quorum, history: list[Evidence], exponent: int
) -> None:
    unit = 2.0**exponent
    transformed = [
        evidence._replace(
            round_trips=dict(reversed(list(evidence.round_trips.items()))),
            in_flight_s=dict(reversed(list(evidence.in_flight_s.items()))),
        )
        for evidence in history
    ]
    scaled = [
        evidence._replace(
            now_s=evidence.now_s * unit,
            round_trips={
                name: [RoundTrip(ended_s * unit, duration_s * unit, done) for ended_s, duration_s, done in trips]
                for name, trips in evidence.round_trips.items()
            },
            arrivals=[Arrivals(h, [offset * unit for offset in offsets]) for h, offsets in evidence.arrivals],
            in_flight_s={name: elapsed * unit for name, elapsed in evidence.in_flight_s.items()},
        )
        for evidence in history
    ]
    decided = decide_all(quorum, history)
    assert decide_all(quorum, transformed) == decided
    assert [decision.wait_for for decision in decide_all(quorum, scaled)] == [decision.wait_for for decision in decided]


@given(evidence=evidences)
def test_deciding_twice_in_a_round_gives_the_same_decision(quorum: Quorum, evidence: Evidence) -> None:
    first = quorum.decide(evidence)
    assert quorum.decide(evidence._replace(memory=first.memory)) == first


@given(history=histories, fewer=st.integers(1, 20))
def test_workers_may_leave_and_join_within_a_round(quorum: Quorum, history: list[Evidence], fewer: int) -> None:
    *_, last = decide_all(quorum, history)
    for present in (fewer, 1, 500):
        changed = history[-1]._replace(present=present, memory=last.memory)
        assert 1 <= quorum.decide(changed).wait_for <= present

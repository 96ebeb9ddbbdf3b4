"""The quorum wrappers: a deadline and a minimum number of results."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from ripieno.orchestrator.engine.components import make_quorum
from ripieno.orchestrator.engine.core.messages import Evidence
from ripieno.orchestrator.train.backup_workers.deadline_and_min_results import MIN_RESULTS, Deadline, MinimumResults
from ripieno.testing.random_quorum_inputs import evidences


@given(evidence=evidences, seconds=st.floats(0.01, 100), at_least=st.integers(1, 50))
def test_a_deadline_wrapper_keeps_the_policys_decision_and_adds_a_feasible_deadline(
    evidence: Evidence, seconds: float, at_least: int
) -> None:
    policy = make_quorum("full")
    decision = Deadline(policy, seconds, at_least).decide(evidence)
    assert decision.deadline_s == max(evidence.opened_s + seconds, evidence.now_s)
    assert 1 <= decision.at_least <= decision.wait_for
    assert decision._replace(deadline_s=None, at_least=1, strict=False) == policy.decide(evidence)


@given(evidence=evidences, fewest=st.integers(1, 50))
def test_no_policy_or_deadline_closes_a_round_below_the_minimum_while_more_can_arrive(
    evidence: Evidence, fewest: int
) -> None:
    policy = Deadline(make_quorum("static", k=2), 1.0)
    decision = MinimumResults(policy).decide(evidence._replace(signals={MIN_RESULTS: float(fewest)}))
    assert decision.wait_for == min(max(fewest, 2), evidence.present)
    assert decision.at_least == min(fewest, evidence.present)

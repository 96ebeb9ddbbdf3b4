"""The life cycle of a round: accepting work, consulting the quorum and closing."""

from __future__ import annotations

from math import inf
from typing import Any

from ripieno.orchestrator.engine.core.engine_interfaces import Quorum, Strategy
from ripieno.orchestrator.engine.core.journaled_choices import QUORUM, recall
from ripieno.orchestrator.engine.core.messages import (
    RETRY,
    WORKER,
    Arrivals,
    ClosedRound,
    Counts,
    Decision,
    DecisionRecord,
    Evidence,
    Late,
    Work,
)
from ripieno.orchestrator.engine.core.state_machine_state import TAILS, Round, State

ROUNDS = 50  # closed rounds whose arrival times are kept
PATIENCE, MIN_WAIT_S = 3, 1.0
"""The wait for partial results: PATIENCE times the longest recent wait, and at least MIN_WAIT_S seconds."""


def accept_work(state: State, work: Work) -> None:
    """Add work to its round. Quorum work for a finished round reopens it, as asynchronous strategies need."""
    if work.counts in (Counts.ASIDE, Counts.TRANSFER, Counts.BACKGROUND):
        return
    round_ = state.rounds.get(work.round)
    if round_ is not None and round_.met and not round_.required and work.counts is Counts.QUORUM:
        close(state, round_)
        round_ = None
    if round_ is None:
        round_ = state.rounds[work.round] = Round(work.round, state.now_s, state.waited_for)
    if work.counts in (Counts.REQUIRED, Counts.EXCHANGE):
        round_.required += 1
    elif not round_.met and not round_.rung:
        round_.pending.add(work.id)
        if RETRY in work.params:
            round_.retries.add(work.id)
        history = state.history
        if history.met_s is not None:
            history.tails_s, history.met_s = [*history.tails_s, state.now_s - history.met_s][-TAILS:], None


def settle_rounds(state: State, strategy: Strategy, quorum: Quorum, requested: bool = False) -> None:
    """Consult the quorum for rounds that changed, and end the rounds whose quorum is met.

    Args:
        requested: The strategy was just asked, so workers that are still idle get no more work in these rounds.
    """
    for round_ in state.rounds.values():
        if state.below_minimum or round_.met or not round_.counted:
            continue
        if round_.rung:
            if not round_.pending or state.now_s >= round_.deadline_s:
                _mark_met(round_, state, round_.rung)
            continue
        decided = round_.decided or _decide(round_, state, strategy, quorum)
        if _is_satisfied(round_, decided.decision, state.now_s) or (
            requested and not round_.pending and not _list_askable(round_, state, strategy)
        ):
            _reach_quorum(round_, state, decided)


def _is_satisfied(round_: Round, decision: Decision, now_s: float) -> bool:
    arrived, overdue = len(round_.counted), now_s >= round_.deadline_s
    if arrived < (min(decision.wait_for, decision.at_least) if overdue else decision.wait_for):
        return False
    if not (round_.retries.isdisjoint(round_.pending) or decision.rings or (overdue and decision.strict)):
        return False
    if overdue or not (backups := set(decision.backups)):
        return True
    return sum(completed.result.worker not in backups for completed in round_.counted) >= decision.wait_for


def close(state: State, round_: Round) -> None:
    del state.rounds[round_.number]
    if round_.met:  # otherwise it had only REQUIRED work, or all its work was given up
        state.actions.closed.append(round_.met._replace(closed_s=state.now_s))


def _list_askable(round_: Round, state: State, strategy: Strategy) -> set[str]:
    """Return the busy or newly free workers that have no work in this round yet and may still get some."""
    placement, requested = state.placement, round_.requested
    ready = placement.ready[WORKER]
    changed = {attempt.worker for attempt in placement.attempts.values()}.union(placement.fresh)
    return {worker for worker in changed if worker in ready and worker not in requested and strategy.may_ask(worker)}


def _decide(round_: Round, state: State, strategy: Strategy, quorum: Quorum) -> DecisionRecord:
    number, now_s, arrived, history = round_.number, state.now_s, len(round_.counted), state.history
    present = arrived + len(round_.pending) + len(_list_askable(round_, state, strategy))
    eligible = present + sum(map(strategy.may_ask, state.placement.absent))
    arrivals = [arrivals for _, arrivals in history.rounds.values()]
    latest_first = reversed(state.placement.attempts.values())  # so that each worker's oldest attempt wins
    in_flight_s = {out.worker: now_s - out.dispatched_s for out in latest_first if out.work.counts is Counts.QUORUM}
    shown = (
        history.round_trips,
        arrivals,
        in_flight_s,
        strategy.signals,
        state.memory,
        state.seed,
        history.tails_s,
        history.retries,
    )
    decision = quorum.decide(Evidence(number, round_.opened_s, now_s, eligible, present, arrived, *shown))
    if decision.memory is not None or decision.deadline_s is not None:  # it rests on estimates
        decision = _recall_decision(decision)
    assert 1 <= decision.wait_for <= present, (decision, present)
    state.memory = decision.memory
    round_.deadline_s = inf if decision.deadline_s is None else decision.deadline_s
    round_.decided = DecisionRecord(number, eligible, present, arrived, decision)
    state.actions.decided.append(round_.decided)
    state.log_event("decided", number, decision.wait_for, present, decision.why)
    return round_.decided


def _recall_decision(decision: Decision) -> Decision:
    """Return the journaled decision, if there is one. The quorum's memory is too large to journal in every round."""
    wait_for, _, deadline_s, at_least, memory, rings, backups, strict = decision
    computed: list[Any] = [wait_for, deadline_s, at_least, bool(rings), list(backups), bool(strict)]
    if (journaled := recall(QUORUM, lambda: computed)) == computed:
        return decision
    wait_for, deadline_s, at_least, rings, backups, strict = journaled
    note = "" if wait_for == decision.wait_for else f"as journaled; here the quorum would choose {decision.wait_for}: "
    return Decision(wait_for, note + decision.why, deadline_s, at_least, memory, rings, tuple(backups), strict)


def _reach_quorum(round_: Round, state: State, decided: DecisionRecord) -> None:
    """Meet the quorum, first requesting partial results from the running workers if the decision says so.

    Their deadline derives from earlier partial results. The first time, only the pool's timeout applies.
    """
    out = round_.pending & state.placement.attempts.keys()
    if not (decided.decision.rings and out):
        _mark_met(round_, state, decided)
        return
    if len(out) < len(round_.pending):
        state.placement.drop(round_.pending)
    state.actions.cancel.extend(sorted(out))
    round_.pending, round_.rung, round_.rung_s = out, decided, state.now_s
    longest_s = max(state.history.answers_s, default=inf)
    round_.deadline_s = state.now_s + max(PATIENCE * longest_s, MIN_WAIT_S)


def _mark_met(round_: Round, state: State, decided: DecisionRecord) -> None:
    """Mark the quorum as met: counted results become due, and the remaining work is late."""
    number, opened_s, counted, pending = round_.number, round_.opened_s, round_.counted, round_.pending
    _, eligible, present, _, decision = decided
    round_.met = ClosedRound(number, opened_s, state.now_s, inf, decision.wait_for, eligible, present, len(counted))
    round_.deadline_s, state.history.met_s = inf, state.now_s
    state.due.extend(counted)
    if not round_.interrupted:
        offsets_s = [completed.result.received_s - opened_s for completed in counted]
        state.history.rounds[number] = (opened_s, Arrivals(round_.waited_for_before, offsets_s))
        if len(state.history.rounds) > ROUNDS:
            del state.history.rounds[next(iter(state.history.rounds))]
    state.waited_for, state.failure_tracker.quorum_met = len(counted), True
    out = sorted(pending & state.placement.attempts.keys())
    state.actions.cancel.extend(id_ for id_ in out if state.placement.attempts[id_].work.late is Late.INTERRUPT)
    state.actions.late.extend(id_ for id_ in out if state.placement.attempts[id_].work.late is Late.DROP)
    if len(out) < len(pending):
        state.placement.drop(pending)
    pending.clear()

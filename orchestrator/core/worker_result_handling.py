"""Handling of worker results: count them, pass them to the strategy, retry them or fail the run."""

from __future__ import annotations

from ripieno.orchestrator.core.event_and_action_types import (
    CONTROL,
    PREPARE,
    Cause,
    Counts,
    Failure,
    Late,
    Result,
    RoundTrip,
    WorkResult,
)
from ripieno.orchestrator.core.retry_policy import decide_retry
from ripieno.orchestrator.core.state_machine_state import PARTIAL_DELAYS, State
from ripieno.orchestrator.core.worker_membership import mark_ready
from ripieno.orchestrator.core.worker_slot_assignment import Attempt

WORKER_GONE = (Cause.LOST_WORKER, Cause.LOST_NODE, Cause.PREEMPTED)  # a `Left` event follows in the same batch


def handle_result(state: State, result: Result) -> None:
    """Handle a result. Duplicates and results of superseded attempts are ignored."""
    attempt = state.placement.attempts.get(result.work_id)
    if attempt is None or attempt.number != result.attempt:
        state.repeats += 1
        return
    state.placement.finish_attempt(attempt)
    work, worker, received_s = attempt.work, attempt.worker, result.received_s
    round_ = state.find_awaiting_round(work)
    rung = round_ is not None and round_.rung is not None
    if work.counts is Counts.QUORUM and (round_trips := state.history.round_trips.get(worker)) is not None:
        round_trips.append(
            RoundTrip(received_s, received_s - attempt.dispatched_s, result.failure is None and not rung)
        )
    if result.failure is not None:
        _handle_failure(state, attempt, result, result.failure)
        return
    if work.counts is not Counts.TRANSFER and work.counts not in CONTROL:
        state.failure_tracker.succeeded(worker)
    completed = WorkResult(work, result, attempt.dispatched_s)
    if round_ is not None:
        round_.pending.discard(work.id)
        round_.counted.append(completed)
        if rung:
            state.history.answers_s = [*state.history.answers_s, received_s - round_.rung_s][-PARTIAL_DELAYS:]
        return
    if work.counts is Counts.QUORUM:
        if work.round in state.history.rounds:
            opened_s, arrivals = state.history.rounds[work.round]
            arrivals.offsets_s.append(received_s - opened_s)
    elif reason := state.failure_tracker.check_fingerprints(worker, result.metrics):
        raise state.failed(reason)
    elif work.counts in (Counts.REQUIRED, Counts.EXCHANGE):
        state.rounds[work.round].required -= 1
    if work.kind == PREPARE:
        mark_ready(state, worker)
    elif work.counts is not Counts.QUORUM or work.late is Late.KEEP:
        state.due.append(completed)


def fail_unplaceable(state: State, attempt: Attempt) -> None:
    """Fail a work item that is pinned to a disconnected worker."""
    work, worker, now_s = attempt.work, attempt.work.place.worker, state.now_s
    failure = Failure(Cause.LOST_WORKER, f"{worker} is not connected")
    result = Result(work.id, attempt.number, worker, {}, {}, 0.0, now_s, failure)
    _retry_or_give_up(state, attempt, WorkResult(work, result, now_s), failure)


def _handle_failure(state: State, attempt: Attempt, result: Result, failure: Failure) -> None:
    work, worker, workers = attempt.work, attempt.worker, state.placement.workers
    state.log_event("failed", work.kind, work.id, worker, failure.cause, failure.message)
    peers = state.placement.ready[workers[worker].role]
    if work.kind == PREPARE:
        if failure.cause in WORKER_GONE:
            return
        peers = {other for other, joined in workers.items() if joined.role == workers[worker].role}
    if reason := state.failure_tracker.failed(attempt, failure, peers):
        raise state.failed(reason, failure.traceback)
    if work.kind == PREPARE:
        mark_ready(state, worker)
    elif work.counts is not Counts.QUORUM or work.late is Late.KEEP or state.find_awaiting_round(work):
        # A failed item that no round waits for is dropped instead.
        _retry_or_give_up(state, attempt, WorkResult(work, result, attempt.dispatched_s), failure)


def _retry_or_give_up(state: State, attempt: Attempt, completed: WorkResult, failure: Failure) -> None:
    round_ = state.find_awaiting_round(attempt.work)
    match decide_retry(attempt, failure):
        case Attempt() as again if round_ is None or not round_.rung:  # a retry could not give a partial result in time
            state.placement.put(again)
        case str(reason):
            raise state.failed(reason, failure.traceback)
        case _:
            if round_ is not None:
                round_.pending.discard(attempt.work.id)
                round_.decided = None
            elif attempt.work.counts is Counts.EXCHANGE:
                state.rounds[attempt.work.round].required -= 1
            state.due.append(completed)

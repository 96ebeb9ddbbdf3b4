"""Handling of workers' events: joining, becoming ready, leaving, and returning a result or a failure."""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping
from math import inf

from ripieno._shared.pass_sizes import PASS_SIZES, read_pass_sizes, strip_pass_sizes
from ripieno.orchestrator.engine.core.messages import (
    CONTROL,
    GRADIENTS_DONE,
    LEASE,
    PREPARE,
    RETRY,
    WORKER,
    Cause,
    Counts,
    Failure,
    Joined,
    Json,
    Late,
    Left,
    Place,
    Result,
    RoundTrip,
    Work,
    WorkResult,
)
from ripieno.orchestrator.engine.core.retry_policy import decide_retry
from ripieno.orchestrator.engine.core.state_machine_state import PARTIAL_DELAYS, ROUND_TRIPS, State
from ripieno.orchestrator.engine.core.worker_slot_assignment import Attempt

GRACE_S = 30.0  # how long to wait for all expected workers after the first is ready
WORKER_GONE = (Cause.LOST_WORKER, Cause.LOST_NODE, Cause.PREEMPTED)  # a `Left` event follows in the same batch


def join(state: State, joined: Joined, preparation: Mapping[str, Mapping[str, Json]]) -> None:
    worker, role = joined.worker, joined.role
    state.log_event("joined", worker)
    state.placement.join(joined)
    if role not in preparation:
        mark_ready(state, worker)
        return
    state.preparations += 1
    work = Work(-state.preparations, 0, PREPARE, {}, preparation[role], Place(worker, role=role), Counts.ASIDE)
    state.actions.submit.append(state.placement.assign_attempt(Attempt(work), worker, state.now_s))


def mark_ready(state: State, worker: str) -> None:
    """Mark a worker as ready. It is counted from now on, and gets work once enough workers are ready."""
    state.placement.mark_ready(worker)
    if state.placement.workers[worker].role == WORKER:
        state.history.round_trips[worker] = deque(maxlen=ROUND_TRIPS)
        in_full = len(state.placement.ready[WORKER]) >= state.expected
        grace_s = 0 if in_full else min(GRACE_S, state.patience_s / 2)
        state.grace_ends_s = min(state.grace_ends_s, state.now_s + grace_s)
    for round_ in state.rounds.values():
        round_.decided = None


def leave(state: State, left: Left) -> list[Attempt]:
    """Remove a worker and return the queued work pinned to it. The failures of its running work were handled before."""
    placement, worker, submit = state.placement, left.worker, state.actions.submit
    state.log_event("left", worker, left.cause)
    state.failure_tracker.left(worker)
    state.history.round_trips.pop(worker, None)
    for unsent in [assignment for assignment in submit if assignment.worker == worker]:
        submit.remove(unsent)  # it joined in this batch, and its PREPARE was not sent yet
        del placement.attempts[unsent.work.id]
    if worker in placement.ready[placement.workers[worker].role]:
        is_last = placement.ready[WORKER] <= {worker}
        state.grace_ends_s = inf if is_last else state.grace_ends_s
        for round_ in state.rounds.values():
            round_.requested.discard(worker)  # it may be asked again after reconnecting
            round_.decided, round_.interrupted = None, round_.interrupted or is_last
    return placement.leave(worker)


def check_missing_workers(state: State) -> str:
    """Return why the run is waiting for workers, or "". Raise RunFailed once it has waited too long."""
    connected, missing = state.placement.connected, ""
    for role, queue in state.placement.queues.items():
        if queue and role and not connected.get(role):
            missing = f"no {role} is connected"
    if state.below_minimum and connected.get(WORKER, 0) < state.needed:
        missing = f"{connected.get(WORKER, 0)} of at least {state.needed} workers are connected"
    elif state.below_minimum and (usable := connected.get(WORKER, 0) - state.excluded) < state.needed:
        missing = f"{usable} of at least {state.needed} workers can train ({state.excluded} excluded, see the warnings)"
    if not missing:
        state.patience_ends_s = inf
    elif state.patience_ends_s == inf:
        state.patience_ends_s = state.now_s + state.patience_s
    elif state.now_s >= state.patience_ends_s:
        raise state.failed(f"{missing} for {state.patience_s:g} s")
    if state.below_minimum and not missing:
        return f"{len(state.placement.ready[WORKER])} of at least {state.needed} workers are ready"
    return missing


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
        key = work.params.get(RETRY, None if round_ else work.id)
        if isinstance(key, int) and (result.failure is None or result.failure.cause is Cause.CANCELLED):
            state.history.time_discarded(key, worker, round_trips[-1].duration_s, is_retry=key != work.id)
    if work.kind == LEASE and GRADIENTS_DONE in result.metrics:
        state.failure_tracker.succeeded(worker)
        state.failure_tracker.quorum_met = True
    if result.failure is not None:
        _handle_failure(state, attempt, result, result.failure)
        return
    if work.counts is not Counts.TRANSFER and work.counts not in CONTROL:
        state.failure_tracker.succeeded(worker)
    if sizes := read_pass_sizes(result.metrics):  # the strategy gets the work as it was done
        work = work._replace(params={**work.params, PASS_SIZES: sizes})
        result = result._replace(metrics=strip_pass_sizes(result.metrics))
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

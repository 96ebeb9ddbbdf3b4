"""Worker membership: joining, becoming ready, leaving, and waiting for missing workers."""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping
from math import inf

from ripieno.orchestrator.core.event_and_action_types import PREPARE, WORKER, Counts, Joined, Json, Left, Place, Work
from ripieno.orchestrator.core.state_machine_state import ROUND_TRIPS, State
from ripieno.orchestrator.core.worker_slot_assignment import Attempt

GRACE_S = 30.0  # how long to wait for all expected workers after the first is ready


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
    if not missing:
        state.patience_ends_s = inf
    elif state.patience_ends_s == inf:
        state.patience_ends_s = state.now_s + state.patience_s
    elif state.now_s >= state.patience_ends_s:
        raise state.failed(f"{missing} for {state.patience_s:g} s")
    if state.below_minimum and not missing:
        return f"{len(state.placement.ready[WORKER])} of at least {state.needed} workers are ready"
    return missing

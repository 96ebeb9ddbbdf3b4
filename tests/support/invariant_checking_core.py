"""A core that checks its invariants after each event batch."""

from __future__ import annotations

import json
from collections import Counter

from ripieno.orchestrator.engine.core import Core
from ripieno.orchestrator.engine.core.messages import (
    CONTROL,
    GIVEN,
    NO_ACTIONS,
    PREPARE,
    WORKER,
    Actions,
    Counts,
    EventBatch,
    Result,
)
from ripieno.orchestrator.engine.core.state_machine_state import State
from ripieno.orchestrator.engine.core.worker_slot_assignment import PINNED
from ripieno.orchestrator.engine.journal.snapshots import from_json, to_json
from ripieno.orchestrator.engine.tensor_store.garbage_collection_roots import find_live_refs


class CheckedCore(Core):
    def handle(self, batch: EventBatch) -> Actions:
        actions = super().handle(batch)
        require_members(self.state)
        require_slots(self.state)
        require_rounds(self.state)
        return actions


class CheckedValues(CheckedCore):
    """Also checks that a value which the strategy has released is never needed again."""

    def handle(self, batch: EventBatch) -> Actions:
        before = find_live_refs(self)
        actions = super().handle(batch)
        produced = {ref for event in batch.events if isinstance(event, Result) for ref in event.outputs.values()}
        assert not {ref for ref in find_live_refs(self) - before - produced if not ref.startswith(GIVEN)}
        return actions


def copy_by_snapshot(core: Core, other: Core) -> Core:
    """Restore this core's and its strategy's state into the other core, and return that."""
    saved = json.loads(json.dumps(to_json((core.state, core.strategy.state))))
    other.state, other.strategy.state = from_json(saved, (other.state, other.strategy.state))
    return other


def require_members(state: State) -> None:
    """Assert that each worker is counted once, as connected, ready, closed or absent."""
    placement = state.placement
    roles = {worker: joined.role for worker, joined in placement.workers.items()}
    assert Counter(placement.connected) == Counter(roles.values())
    assert all(roles[worker] == role for role, ready in placement.ready.items() for worker in ready)
    assert placement.closed.keys() <= placement.ready[WORKER]
    assert not placement.closed or state.below_minimum
    assert placement.absent.isdisjoint(placement.ready[WORKER])
    assert state.history.round_trips.keys() == placement.ready[WORKER]
    assert all(round_.requested <= placement.ready[WORKER] for round_ in state.rounds.values())


def require_slots(state: State) -> None:
    """Assert that each open worker's free slots and work items add up to its slots, and that no other has any."""
    placement = state.placement
    flights = [flight for flight in placement.attempts.values() if flight.work.counts not in CONTROL]
    out = [flight.worker for flight in flights if flight.work.kind != PREPARE]
    free = {worker: slots for by_role in placement.free.values() for worker, slots in by_role.items()}
    opened = [worker for ready in placement.ready.values() for worker in ready if worker not in placement.closed]
    assert Counter(out) + Counter(free) == Counter({worker: placement.workers[worker].slots for worker in opened})
    assert {attempt.work.place.worker for attempt in placement.queues[PINNED]} <= placement.workers.keys()


def require_rounds(state: State) -> None:
    """Assert that each awaited work item is assigned or queued exactly once, and that no counted one is."""
    queued = [attempt.work for queue in state.placement.queues.values() for attempt in queue]
    works = [*(flight.work for flight in state.placement.attempts.values()), *queued]
    ids = [work.id for work in works]
    counted = [completed.work.id for round_ in state.rounds.values() for completed in round_.counted]
    assert max(Counter([*ids, *counted]).values(), default=1) == 1
    pending = [work_id for round_ in state.rounds.values() for work_id in round_.pending]
    assert len(pending) == len(set(pending) & set(ids))
    required = Counter(work.round for work in works if work.counts in (Counts.REQUIRED, Counts.EXCHANGE))
    assert required == Counter({number: round_.required for number, round_ in state.rounds.items()})
    assert not any(round_.met and round_.pending for round_ in state.rounds.values())
    assert (state.due, state.placement.fresh, state.actions) == ([], [], NO_ACTIONS)

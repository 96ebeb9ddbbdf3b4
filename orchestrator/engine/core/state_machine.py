"""The engine's logic as a pure state machine: event batches in, actions out. It has no clock, I/O or verb."""

from __future__ import annotations

from collections.abc import Mapping
from hashlib import sha256
from math import inf

import msgspec

from ripieno.orchestrator.engine.core.engine_interfaces import Quorum, Strategy
from ripieno.orchestrator.engine.core.journaled_choices import Choices, active_choices
from ripieno.orchestrator.engine.core.messages import (
    ANY,
    CONTROL,
    LEASE,
    NO_ACTIONS,
    TERMS,
    WORKER,
    Actions,
    Answer,
    Counts,
    EventBatch,
    Joined,
    Json,
    Order,
    Ref,
    Result,
    Work,
    WorkerAvailability,
)
from ripieno.orchestrator.engine.core.retry_policy import FailureTracker
from ripieno.orchestrator.engine.core.round_lifecycle import accept_work, close, settle_rounds
from ripieno.orchestrator.engine.core.state_machine_state import State
from ripieno.orchestrator.engine.core.worker_event_handling import (
    check_missing_workers,
    fail_unplaceable,
    handle_result,
    join,
    leave,
)
from ripieno.orchestrator.engine.core.worker_slot_assignment import Attempt
from ripieno.orchestrator.errors import OrderRefused

STALLED = (
    "the run is stalled: it has not finished, but all workers are idle and the run's algorithm has no more work for "
    "them. This is an internal error (or a plug-in's); please report it"
)
DIGITS = 16  # hex digits of the decision hash
# more requests per event batch mean a bug: the strategy keeps requesting work that cannot be placed
MAX_ASKS_PER_BATCH = 1000

_encode = msgspec.msgpack.Encoder(enc_hook=dict).encode  # encodes any Mapping


class Core:
    """Assigns work to workers, applies the quorum and retries failures.

    Equal event batches give equal actions. Resume and replay feed the journal to a new Core.

    A new worker first runs a PREPARE work item. Until that ends, the worker is neither counted nor timed. The result is
    not passed to the strategy. If it fails, the worker still becomes ready, and its first real work item reports the
    error.

    Args:
        seed: Passed to the quorum as `Evidence.seed`.
        min_workers: At least 1. While fewer are ready, the quorum is not consulted, no round closes and new workers get
            no work.
        patience_s: Positive time for which fewer than `min_workers` may be connected before the run fails.
        workers: Expected number of workers. When starting from none, the run waits for this many, at most `GRACE_S`
            after the first is ready.
        preparation: Parameters of the PREPARE work item, by role. Other roles are ready at once.
        independent: See `FailureTracker`.
        common_inputs: Inputs that are added to all work but control work when it is sent. The strategy never sees them.
    """

    def __init__(
        self,
        strategy: Strategy,
        quorum: Quorum,
        *,
        seed: int = 0,
        min_workers: int = 1,
        patience_s: float = 60.0,
        workers: int = 0,
        preparation: Mapping[str, Mapping[str, Json]] | None = None,
        independent: bool = False,
        common_inputs: Mapping[str, Ref] | None = None,
    ) -> None:
        self.common_inputs, self.choices = common_inputs or {}, Choices()
        self.strategy, self.quorum, self.preparation = strategy, quorum, preparation or {}
        tracker = FailureTracker(independent)
        self.state = State(seed, min_workers, workers, patience_s, patience_ends_s=patience_s, failure_tracker=tracker)
        self.state.history.retries = [] if strategy.waits_for_retries else None

    def handle(self, batch: EventBatch) -> Actions:
        """Handle one event batch and return the actions to take.

        Raises:
            RunFailed: The run cannot continue. A replay raises it at the same batch.
        """
        self.choices.begin(batch.choices)
        token = active_choices.set(self.choices)
        try:
            return self._handle(batch)
        finally:
            active_choices.reset(token)

    def _handle(self, batch: EventBatch) -> Actions:
        state, placement, strategy = self.state, self.state.placement, self.strategy
        assert batch.now_s >= state.now_s, "the pool's clock went backward"
        state.now_s, state.actions = batch.now_s, Actions()
        if batch.stop and not state.stopped_by:
            state.stopped_by = batch.stop
            strategy.stop()
        for order in batch.orders:
            self.apply_order(order)
        if batch.failure:
            raise state.failed(batch.failure)
        if batch.drain:
            strategy.save_worker_state()
        for event in batch.events:
            if isinstance(event, Result):
                handle_result(state, event)
            elif isinstance(event, Joined):
                join(state, event, self.preparation)
            else:
                for attempt in leave(state, event):
                    fail_unplaceable(state, attempt)
        minimum = strategy.needed_workers or state.min_workers
        state.needed = max(state.expected if state.now_s < state.grace_ends_s else 0, minimum)
        state.excluded = len(self._find_exclusions())
        state.below_minimum = len(placement.ready[WORKER]) - state.excluded < state.needed
        placement.open(excluded=WORKER if state.below_minimum else ANY)
        settle_rounds(state, strategy, self.quorum)
        for _ in range(MAX_ASKS_PER_BATCH):
            if state.due:
                due, state.due = state.due, []
                state.actions.completed.extend(due)
                state.actions.rows.extend(strategy.tell(due))
            self._ask()
            if self.choices.is_pending and not placement.attempts:
                self.choices.await_pending()
                self._ask()
            settle_rounds(state, strategy, self.quorum, requested=True)
            if not state.due:
                break
        else:
            raise state.failed(
                "the run cannot continue: its algorithm keeps requesting work that no worker can take. "
                "This is an internal error (or a plug-in's); please report it"
            )
        strategy.add_actions(state.actions)
        for round_ in list(state.rounds.values()):
            if not round_.required and (round_.met or not (round_.pending or round_.counted)):
                close(state, round_)
        if not strategy.finished:
            state.actions.waiting = check_missing_workers(state)
            if not state.actions.waiting and not placement.attempts:
                raise state.failed(state.failure_tracker.describe_stall() or STALLED)
        state.batches_handled += 1
        actions, state.actions = state.actions, NO_ACTIONS
        if self.common_inputs:
            actions.submit = [
                assignment._replace(work=self.add_common_inputs(assignment.work)) for assignment in actions.submit
            ]
        self._hash_decisions(actions)
        return actions

    def apply_order(self, order: Order) -> Answer:
        """Pass an order to the strategy, and record its answer."""
        try:
            answer = Answer(True, self.strategy.steer(order, self.state.now_s))
        except OrderRefused as refusal:
            answer = Answer(False, str(refusal))
        self.state.answers[order.id] = answer
        return answer

    def drop_round(self, number: int) -> None:
        """Forget an open round and its work, before a resume. Work that belongs to no round stays."""
        placement = self.state.placement

        def belongs(attempt: Attempt) -> bool:
            return attempt.work.round == number and attempt.work.counts in (Counts.QUORUM, Counts.REQUIRED)

        if self.state.rounds.pop(number, None) is not None:
            for attempt in [*filter(belongs, placement.attempts.values())]:
                placement.finish_attempt(attempt)
            for queue in placement.queues.values():
                queue[:] = [attempt for attempt in queue if not belongs(attempt)]

    def add_common_inputs(self, work: Work) -> Work:
        """Return a work item as it is sent to a worker."""
        if not self.common_inputs or (work.counts in CONTROL and work.kind != LEASE):
            return work
        return work._replace(inputs={**work.inputs, **self.common_inputs})

    @property
    def finished(self) -> bool:
        return self.strategy.finished

    @property
    def deadline_s(self) -> float | None:
        """The time on the pool's clock at which `handle` must be called even if no event arrives."""
        state = self.state
        deadlines_s = [round_.deadline_s for round_ in state.rounds.values()]
        deadlines_s += (state.patience_ends_s, state.grace_ends_s if state.below_minimum else inf)
        deadlines_s += self._find_exclusions() if state.below_minimum else ()
        future_s = [time_s for time_s in deadlines_s if state.now_s < time_s < inf]
        return min(future_s) if future_s else None

    def _find_exclusions(self) -> list[float]:
        """Return when each exclusion of a ready worker ends."""
        excluded = self.strategy.excluded_until_s
        ready, now_s = self.state.placement.ready[WORKER], self.state.now_s
        return [end_s for worker, end_s in excluded.items() if end_s > now_s and worker in ready]

    def _ask(self) -> None:
        state, placement = self.state, self.state.placement
        rung = any(round_.rung and not round_.met for round_ in state.rounds.values())
        free, fresh = ({}, []) if rung else (placement.free[WORKER], placement.fresh)  # work started now would be late
        for work in self.strategy.ask(WorkerAvailability(free, fresh, placement.ready[WORKER], placement.workers)):
            accept_work(state, work)
            if work.place.worker and work.place.worker not in placement.workers:
                fail_unplaceable(state, Attempt(work))
            elif work.counts in CONTROL:
                state.actions.submit.append(placement.assign_attempt(Attempt(work), work.place.worker, state.now_s))
            else:
                placement.put(Attempt(work))
        placement.fresh.clear()
        for assignment in placement.place(state.now_s):
            round_ = state.rounds.get(assignment.work.round)
            if round_ is not None and assignment.work.counts is Counts.QUORUM:
                round_.requested.add(assignment.worker)
            state.actions.submit.append(assignment)

    def _hash_decisions(self, actions: Actions) -> None:
        """Update the decision hash. Explanations are left out, so that they can be reworded."""
        if actions.submit or actions.decided or actions.cancel:
            decided = [
                (round_, present, decision.wait_for, decision.deadline_s)
                for round_, _, present, _, decision in actions.decided
            ]
            submit = [
                item._replace(work=item.work._replace(params={})) if TERMS in item.work.params else item
                for item in actions.submit
            ]
            encoded = _encode((self.state.decisions, decided, actions.cancel, submit))
            self.state.decisions = sha256(encoded).hexdigest()[:DIGITS]

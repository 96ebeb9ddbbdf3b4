"""The engine's whole logic as one pure state machine: a wake in, actions out. No clock, no I/O, no verb."""

from __future__ import annotations

from collections.abc import Mapping
from hashlib import sha256
from math import inf

import msgspec

from orchestrator.core.answers import refuse, take
from orchestrator.core.failures import Troubles
from orchestrator.core.members import join, leave, waiting
from orchestrator.core.placement import Attempt
from orchestrator.core.protocols import Quorum, Strategy
from orchestrator.core.records import ANY, CONTROL, NOTHING, WORKER, Actions, Counts, Idle, Joined, Json, Result, Wake
from orchestrator.core.rounds import accept, close, settle
from orchestrator.core.state import State

STALLED = "nothing is outstanding, the strategy asks for nothing and is not finished"
DIGITS = 16  # of the hash over all decisions
ASKS_PER_WAKE = 1000  # a strategy that goes on asking for work that cannot be placed is our mistake, not patience

_encode = msgspec.msgpack.Encoder(enc_hook=dict).encode  # mappings of whatever kind


class Core:
    """Places work on workers, counts the quorum, retries by the table of failures.

    Equal wakes give equal actions: replaying a journal through a new Core is resume, is replay, is the explanation.

    A worker that joined first gets ready, by work of its own (PREPARE); until it is, it is in nobody's count, and no
    time that is kept has any of that in it. What comes of it is told to nobody; if it fails, the worker is ready all
    the same, and its first work will show why.

    Args:
        seed: handed to the quorum in `Evidence.seed`.
        min_workers: >= 1; with fewer ready no quorum is asked, no round closes, and who gets ready is not yet asked.
        patience_s: > 0; how long fewer may be connected before the run fails.
        workers: as many are expected; whenever nobody was there, min_workers is that, until all are ready or GRACE_S
            after the first.
        preparation: by role, the params of the work by which a worker gets ready; roles that are not in it need none.
        independent: see `Troubles`.
        whole_rounds: whether the quorum is shown `Evidence.tails_s`.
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
        whole_rounds: bool = True,
    ) -> None:
        self.strategy, self.quorum, self.preparation = strategy, quorum, preparation or {}
        troubles = Troubles(independent)
        self.state = State(seed, min_workers, workers, patience_s, patience_ends_s=patience_s, troubles=troubles)
        self.state.history.tails_s = [] if whole_rounds else None

    def handle(self, wake: Wake) -> Actions:
        """Takes one wake and says what to do now. Raises RunFailed, again at the same wake on replay."""
        state, placement, strategy = self.state, self.state.placement, self.strategy
        assert wake.now_s >= state.now_s, "the pool's clock fell"
        state.now_s, state.actions = wake.now_s, Actions()
        for event in wake.events:
            if isinstance(event, Result):
                take(state, event)
            elif isinstance(event, Joined):
                join(state, event, self.preparation)
            else:
                for attempt in leave(state, event):
                    refuse(state, attempt)
        state.needed = max(state.expected if state.now_s < state.grace_ends_s else 0, state.min_workers)
        state.short = len(placement.ready[WORKER]) < state.needed
        placement.open(but=WORKER if state.short else ANY)
        settle(state, strategy, self.quorum)
        for _ in range(ASKS_PER_WAKE):
            if state.due:
                due, state.due = state.due, []
                state.actions.told.extend(due)
                state.actions.rows.extend(strategy.tell(due))
            self._ask()
            settle(state, strategy, self.quorum, asked=True)
            if not state.due:
                break
        else:
            raise state.failed("the strategy asks for work that cannot be placed, over and over")
        for round_ in list(state.rounds.values()):
            if not round_.required and (round_.met or not (round_.pending or round_.counted)):
                close(state, round_)
        if not strategy.finished:
            state.actions.waiting = waiting(state)
            if not state.actions.waiting and not placement.flights:
                raise state.failed(state.troubles.stalled() or STALLED)
        state.wakes += 1
        actions, state.actions = state.actions, NOTHING
        self._note_decisions(actions)
        return actions

    @property
    def finished(self) -> bool:
        return self.strategy.finished

    @property
    def deadline_s(self) -> float | None:
        """When the core wants to be woken though nothing happened, on the pool's clock."""
        state = self.state
        deadlines_s = [round_.deadline_s for round_ in state.rounds.values()]
        deadlines_s += (state.patience_ends_s, state.grace_ends_s if state.short else inf)
        ahead_s = [at_s for at_s in deadlines_s if state.now_s < at_s < inf]
        return min(ahead_s) if ahead_s else None

    def _ask(self) -> None:
        state, placement = self.state, self.state.placement
        rung = any(round_.rung and not round_.met for round_ in state.rounds.values())
        free, fresh = ({}, []) if rung else (placement.free[WORKER], placement.fresh)  # what it began would be late
        for work in self.strategy.ask(Idle(free, fresh, placement.ready[WORKER], placement.workers)):
            accept(state, work)
            if work.place.worker and work.place.worker not in placement.workers:
                refuse(state, Attempt(work))
            elif work.counts in CONTROL:
                state.actions.submit.append(placement.give(Attempt(work), work.place.worker, state.now_s))
            else:
                placement.put(Attempt(work))
        placement.fresh.clear()
        for assignment in placement.place(state.now_s):
            round_ = state.rounds.get(assignment.work.round)
            if round_ is not None and assignment.work.counts is Counts.QUORUM:
                round_.asked.add(assignment.worker)
            state.actions.submit.append(assignment)

    def _note_decisions(self, actions: Actions) -> None:
        """What a decision says of its reasons is left out: a sentence that was put better decides nothing else."""
        if actions.submit or actions.decided or actions.cancel:
            decided = [(round_, present, it.wait_for, it.deadline_s) for round_, _, present, _, it in actions.decided]
            told = _encode((self.state.decisions, decided, actions.cancel, actions.submit))
            self.state.decisions = sha256(told).hexdigest()[:DIGITS]

"""The smallest strategy: rounds of no-op work, one pinned to each idle worker, push-and-wait."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence

from msgspec import Struct

from ripieno.orchestrator.core.event_and_action_types import Place, Ref, Row, Work, WorkerAvailability, WorkResult


class State(Struct):
    """The strategy's state. `published` is True if a round has begun since the last request for work."""

    round: int = 0
    next_id: int = 0
    items: int = 0
    assigned: set[str] = set()
    published: bool = True


class PinnedRounds:
    """Ends after `rounds` rounds; finished work is counted in `state.items`."""

    def __init__(self, rounds: int) -> None:
        self.rounds, self.state = rounds, State()

    def ask(self, idle: WorkerAvailability) -> Sequence[Work]:
        works: list[Work] = []
        state = self.state
        for worker in idle.free if state.published else idle.fresh:
            if worker in idle.free and worker not in state.assigned:
                state.assigned.add(worker)
                works.append(Work(state.next_id, state.round, "noop", {}, {}, Place(worker)))
                state.next_id += 1
        state.published = False
        return works

    def tell(self, results: Sequence[WorkResult]) -> Sequence[Row]:
        counted, state = 0, self.state
        for completed in results:
            if completed.result.failure is None:
                counted += 1
            else:
                state.assigned.discard(completed.work.place.worker)
        if counted:
            state.items += counted
            state.round += 1
            state.assigned.clear()
            state.published = True
        return ()

    def may_ask(self, worker: str) -> bool:
        return True

    @property
    def finished(self) -> bool:
        return self.state.round >= self.rounds

    @property
    def model(self) -> None:
        return None

    @property
    def final_metrics(self) -> None:
        return None

    @property
    def signals(self) -> Mapping[str, float]:
        return {}

    def list_live_refs(self) -> Iterable[Ref]:
        return ()

"""The workers that a run has work for, as its engine publishes them to the thread that starts and stops workers."""

from __future__ import annotations

from collections.abc import Callable, Set
from time import monotonic
from typing import TYPE_CHECKING, NamedTuple

from ripieno.orchestrator.engine.core.messages import WORKER, Actions, EventBatch

if TYPE_CHECKING:
    from ripieno.orchestrator.engine.core import Core

LINGER_S = 5.0
"""Time for which a strategy must lack work before workers are released, since starting one again takes seconds."""


class WorkerDemand(NamedTuple):
    """The state after the latest event batch.

    Attributes:
        wanted: See `Strategy.wanted_workers`.
        since_s: Monotonic time from which `wanted` has been set.
    """

    ready: Set[str] = frozenset()
    busy: Set[str] = frozenset()
    wanted: int | None = None
    since_s: float = 0.0

    def count_wanted(self, fixed: Set[str]) -> int | None:
        """Return how many workers to keep, including the busy and the `fixed` ones, or None for any number."""
        if self.wanted is None:
            return None
        kept = self.ready if monotonic() < self.since_s + LINGER_S else self.busy
        return max(self.wanted, len({*kept, *fixed}))


class DemandPublisher:
    """An observer that publishes a core's demand. Cost: O(workers) per event batch."""

    def __init__(self, core: Core, publish: Callable[[WorkerDemand], None]) -> None:
        self._core = core
        self._publish = publish
        self._latest = WorkerDemand()

    def observe(self, batch: EventBatch, actions: Actions) -> None:
        placement = self._core.state.placement
        before = self._latest
        self._latest = WorkerDemand(
            ready=frozenset(placement.ready[WORKER]),
            busy={attempt.worker for attempt in placement.attempts.values()},
            wanted=self._core.strategy.wanted_workers,
            since_s=monotonic() if before.wanted is None else before.since_s,
        )
        self._publish(self._latest)

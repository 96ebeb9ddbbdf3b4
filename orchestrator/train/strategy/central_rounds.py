"""Rounds of the central exchange: the engine collects the gradients, and the aggregator steps."""

from __future__ import annotations

from collections.abc import Sequence

from ripieno.orchestrator.engine.core.messages import ANY, Work, WorkerAvailability, WorkResult
from ripieno.orchestrator.train.strategy import worker_requests
from ripieno.orchestrator.train.strategy.training_progress import Progress
from ripieno.orchestrator.train.strategy.training_state import Phase


class CentralRounds:
    """A round is k gradients (QUORUM), then their aggregation (REQUIRED).

    Exact: aggregation sums in order of work id, regardless of arrival order.
    """

    def __init__(self, progress: Progress) -> None:
        self._progress = progress

    def request_gradients(self, idle: WorkerAvailability) -> list[Work]:
        progress = self._progress
        state = progress.state
        shared = progress.settings.shared
        if state.phase is not Phase.GRADIENTS:
            return []
        if shared is None:
            return [self._request_gradient(worker) for worker in progress.dealer.iter_unasked(idle)]
        if state.blocks.in_flight or not idle.free:
            return []
        state.batches.num_workers = len(idle.free)
        return [self._request_gradient(ANY) for _ in range(shared.round_up(len(idle.free)))]

    def _request_gradient(self, worker: str) -> Work:
        progress = self._progress
        request = progress.request_gradient(worker)
        return progress.make_work(worker_requests.add_compression(request, progress.settings, progress.state))

    def may_ask(self, worker: str) -> bool:
        return self._progress.dealer.may_ask

    def take_quorum(self, counted: Sequence[WorkResult]) -> None:
        progress = self._progress
        progress.state.gradients = progress.collect_gradients(counted)
        for completed in counted:
            progress.record_compression(completed)
        progress.dealer.use()
        progress.state.phase = Phase.AGGREGATE

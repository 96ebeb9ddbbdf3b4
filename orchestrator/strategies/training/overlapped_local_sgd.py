"""Local SGD with overlapped communication: one round's pseudo-gradients are exchanged during the next round's steps.

worker compute   | steps r           | steps r + 1                     | steps r + 2
worker network                       | send r |          | receive r   | send r + 1 …
aggregator                                    | step r   |
"""

from __future__ import annotations

from collections.abc import Sequence

from msgspec.structs import replace

from ripieno.orchestrator.core.event_and_action_types import (
    NONE,
    SEND,
    Counts,
    Ref,
    Row,
    Work,
    WorkerAvailability,
    WorkResult,
)
from ripieno.orchestrator.strategies.training import worker_requests
from ripieno.orchestrator.strategies.training.sync_training import SyncTraining
from ripieno.orchestrator.strategies.training.training_state import NextRound, PendingSend, Phase

AFTER_TRAINING = (Phase.CHOICE, Phase.TEST, Phase.DONE)


class OverlappedTraining(SyncTraining):
    """Local SGD in which a worker starts each round at w - Δ, an estimate of the weights being computed.

    w is the newest weights advanced by the outer optimizer's momentum alone. Δ is the worker's last pseudo-gradient,
    used as an estimate of the average.

    `State.phase` describes the exchange, which in Phase.GRADIENTS waits for the round `State.next_round`. The next
    round starts when both have finished, so a round takes as long as the slower one, and staleness is at most one
    round.

    Invariant: the blocks of a pseudo-gradient that is lost with its worker are handed out again.
    Exact: the bits depend on each worker's number of steps, not on transfer times. One worker with an outer learning
        rate of 1 takes the same steps as without overlap.
    Source: Shen et al. 2019, CoCoD-SGD, arXiv:1906.12043. Ours adds the outer optimizer, its momentum and the quorum.
    """

    def tell(self, results: Sequence[WorkResult]) -> Sequence[Row]:
        for completed in results:
            if completed.work.kind == SEND:
                self._handle_send(completed)
        return super().tell([completed for completed in results if completed.work.counts is not Counts.TRANSFER])

    def may_ask(self, worker: str) -> bool:
        return self._is_stepping and self._needs_blocks

    @property
    def _is_stepping(self) -> bool:
        return self.state.next_round.open and self.state.phase not in AFTER_TRAINING

    def _request_gradients(self, idle: WorkerAvailability) -> list[Work]:
        state = self.state
        requests = self._start_exchange() if state.phase is Phase.GRADIENTS and not state.next_round.open else []
        if not self._is_stepping:
            return requests
        if state.next_round.delivered != state.worker_weights:
            state.next_round.delivered = state.worker_weights
            requests += [
                self._work(worker_requests.request_receive(state.worker_weights, worker)) for worker in state.requested
            ]
        return requests + [self._steps(worker, NONE) for worker in self._iter_unasked(idle)]

    def _start_exchange(self) -> list[Work]:
        """Send the last round's pseudo-gradients and, if data remains, queue the next local steps on their workers."""
        state, deltas, requests = self.state, self.state.next_round.deltas, list[Work]()
        blocks = state.blocks.use({delta.work_id: delta.steps for delta in deltas})
        for delta in deltas:
            requests.append(
                self._work(worker_requests.add_compression(worker_requests.request_send(delta), self.settings, state))
            )
            state.sending[requests[-1].id] = PendingSend(delta, blocks[delta.work_id])
        state.phase = Phase.SENDING if deltas else Phase.GRADIENTS
        if state.blocks.all_used(below=state.last_block(self.settings.epochs)):
            state.next_round.deltas = []
            return requests
        state.next_round = NextRound(state.next_round.round + 1, open=True, delivered=state.worker_weights)
        state.requested, state.weights_changed = {}, True
        return requests + [self._steps(delta.worker, delta.ref) for delta in deltas if self._claim_worker(delta.worker)]

    def _steps(self, worker: str, own_delta: Ref) -> Work:
        return self._work(worker_requests.defer_send(self._request_next_blocks(worker), own_delta))._replace(
            round=self.state.next_round.round
        )

    def _handle_quorum(self, counted: Sequence[WorkResult]) -> None:
        self.state.next_round.open, self.state.next_round.deltas = False, self._collect_gradients(counted)

    def _handle_send(self, completed: WorkResult) -> None:
        state = self.state
        sent = state.sending.pop(completed.work.id)
        if "gradient" in completed.result.outputs:
            state.gradients.append(replace(sent.delta, ref=completed.result.outputs["gradient"]))
            self._record_compression(completed)
        else:
            state.blocks.mark_unused(sent.blocks)
            self._blame(sent.blocks[0].first, completed.result)
        if not state.sending:
            state.gradients.sort(key=lambda gradient: gradient.work_id)
            state.phase, state.phase_requested = Phase.AGGREGATE if state.gradients else Phase.GRADIENTS, False

    def _publish(self) -> None:
        """Wait for the running round, without restarting its workers."""
        self.state.phase = Phase.GRADIENTS

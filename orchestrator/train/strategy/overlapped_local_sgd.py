"""Local SGD with overlapped communication: one round's pseudo-gradients are exchanged during the next round's steps.

worker compute   | steps r           | steps r + 1                     | steps r + 2
worker network                       | send r |          | receive r   | send r + 1 …
aggregator                                    | step r   |
"""

from __future__ import annotations

from collections.abc import Sequence

from msgspec.structs import replace

from ripieno.orchestrator.engine.core.messages import NONE, SEND, Ref, Work, WorkerAvailability, WorkResult
from ripieno.orchestrator.train.strategy import worker_requests
from ripieno.orchestrator.train.strategy.training_progress import Progress
from ripieno.orchestrator.train.strategy.training_state import NextRound, PendingSend, Phase

AFTER_TRAINING = (Phase.CHOICE, Phase.TEST, Phase.DONE)


class OverlappedRounds:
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

    def __init__(self, progress: Progress) -> None:
        self._progress = progress

    def may_ask(self, worker: str) -> bool:
        return self._is_stepping and self._progress.dealer.needs_blocks

    @property
    def _is_stepping(self) -> bool:
        state = self._progress.state
        return state.next_round.open and state.phase not in AFTER_TRAINING

    def request_gradients(self, idle: WorkerAvailability) -> list[Work]:
        progress = self._progress
        state = progress.state
        works = self._start_exchange() if state.phase is Phase.GRADIENTS and not state.next_round.open else []
        if not self._is_stepping:
            return works
        if state.next_round.delivered != state.worker_weights:
            state.next_round.delivered = state.worker_weights
            requests = [worker_requests.request_receive(state.worker_weights, worker) for worker in state.requested]
            works += map(progress.make_work, requests)
        return works + [self._request_steps(worker, NONE) for worker in progress.dealer.iter_unasked(idle)]

    def _start_exchange(self) -> list[Work]:
        """Send the last round's pseudo-gradients and, if data remains, queue the next local steps on their workers."""
        progress = self._progress
        state = progress.state
        deltas = state.next_round.deltas
        blocks = state.blocks.use({delta.work_id: delta.steps for delta in deltas})
        works = []
        for delta in deltas:
            request = worker_requests.add_compression(worker_requests.request_send(delta), progress.settings, state)
            works.append(progress.make_work(request))
            state.sending[works[-1].id] = PendingSend(delta, blocks[delta.work_id])
        state.phase = Phase.SENDING if deltas else Phase.GRADIENTS
        if state.blocks.all_used(below=state.last_block(progress.settings.epochs)):
            state.next_round.deltas = []
            return works
        state.next_round = NextRound(state.next_round.round + 1, open=True, delivered=state.worker_weights)
        state.requested = {}
        state.weights_changed = True
        claim = progress.dealer.claim
        return works + [self._request_steps(delta.worker, delta.ref) for delta in deltas if claim(delta.worker)]

    def _request_steps(self, worker: str, own_delta: Ref) -> Work:
        progress = self._progress
        request = worker_requests.defer_send(progress.request_gradient(worker), own_delta)
        return progress.make_work(request)._replace(round=progress.state.next_round.round)

    def take_quorum(self, counted: Sequence[WorkResult]) -> None:
        next_round = self._progress.state.next_round
        next_round.open = False
        next_round.deltas = self._progress.collect_gradients(counted)

    def take_sends(self, results: Sequence[WorkResult]) -> None:
        """Take the pseudo-gradients among these results that have reached the engine, or were lost on the way."""
        for completed in results:
            if completed.work.kind == SEND:
                self._take_send(completed)

    def _take_send(self, completed: WorkResult) -> None:
        progress = self._progress
        state = progress.state
        sent = state.sending.pop(completed.work.id)
        if "gradient" in completed.result.outputs:
            state.gradients.append(replace(sent.delta, ref=completed.result.outputs["gradient"]))
            progress.record_compression(completed)
        else:
            state.blocks.mark_unused(sent.blocks)
            progress.dealer.blame(sent.blocks[0].first, completed.result)
        if not state.sending:
            state.gradients.sort(key=lambda gradient: gradient.work_id)
            state.phase = Phase.AGGREGATE if state.gradients else Phase.GRADIENTS
            state.phase_requested = False

"""Rounds of an all-reduce in which the engine requests every gradient, and applies the quorum itself.

They serve local SGD, a supernet search, a plug-in quorum, and pools that compute in the engine's process. The counted
gradients stay on their workers and become an uncommitted step of the log, which `LoggedSteps` then takes.
"""

from __future__ import annotations

from collections.abc import Sequence

from ripieno.orchestrator.engine.core.messages import RESIDENT, Cause, Failure, Work, WorkerAvailability, WorkResult
from ripieno.orchestrator.train.strategy import step_replay_log, worker_requests
from ripieno.orchestrator.train.strategy.all_reduce_state import Contribution, LoggedStep
from ripieno.orchestrator.train.strategy.block_dealing import Share
from ripieno.orchestrator.train.strategy.process_group_membership import ABSENT
from ripieno.orchestrator.train.strategy.replicas import Replicas
from ripieno.orchestrator.train.strategy.training_progress import Progress
from ripieno.orchestrator.train.strategy.training_state import Phase


class PerStepRounds:
    """A round is k gradients (QUORUM), then the batches of control work that sum them and step."""

    def __init__(self, progress: Progress, replicas: Replicas) -> None:
        self._progress = progress
        self._replicas = replicas
        self._control = replicas.control

    def request_gradients(self, idle: WorkerAvailability) -> list[Work]:
        state = self._progress.state
        dealer = self._progress.dealer
        shared = self._progress.settings.shared
        if state.phase is not Phase.GRADIENTS:
            return []
        if shared is None:
            return [self._request_gradient(Share(worker)) for worker in dealer.iter_unasked(idle, self._can_compute)]
        if state.blocks.in_flight or not self._replicas.may_compute:
            return []
        holders = self._control.membership.list_holders()
        if not holders:
            return []
        holders = [worker for worker in holders if worker not in state.exchange.stalled] or holders
        return [self._request_gradient(share) for share in dealer.divide_global_batch(shared, holders)]

    def _can_compute(self, worker: str) -> bool:
        return self._replicas.may_compute and self._control.membership.holds_replica(worker)

    def _request_gradient(self, share: Share) -> Work:
        state = self._progress.state
        exchange = state.exchange
        if not state.blocks.in_flight:
            exchange.round_started_s = exchange.now_s
        request = self._progress.request_gradient(share.worker)
        params = {**request.params, "chance": state.blocks.in_flight[state.next_id][0].first}
        if share.upcoming:
            params["upcoming"] = [divmod(block, state.blocks.per_epoch) for block in share.upcoming]
        overlap = share.is_last and worker_requests.may_overlap(state, share.worker, len(exchange.members.hosts))
        return self._control.bind_to_replica(request._replace(params=params), exchange.inner.get(share.worker), overlap)

    def may_ask(self, worker: str) -> bool:
        return self._progress.dealer.may_ask and self._control.membership.holds_replica(worker)

    def take_quorum(self, counted: Sequence[WorkResult]) -> None:
        state = self._progress.state
        exchange = state.exchange
        state.gradients = self._progress.collect_gradients(counted)
        contributions = exchange.lost
        exchange.lost = []
        for completed in counted:
            contributions.append(step_replay_log.make_contribution(completed))
            step_replay_log.locate(exchange, contributions[-1], completed)
        if self._control.collective.replaces_stalled:
            missing = state.blocks.in_flight.keys() - {contribution.id for contribution in contributions}
            contributions += map(self._replace_gradient, sorted(missing))
        exchange.log.append(LoggedStep(sorted(contributions, key=lambda contribution: contribution.id)))
        exchange.quorum_met_s = exchange.now_s
        state.phase = Phase.AGGREGATE
        state.phase_requested = True

    def _replace_gradient(self, work_id: int) -> Contribution:
        """Return a gradient that missed the deadline as a lost one, which another member then computes."""
        state = self._progress.state
        worker = state.exchange.requested.get(work_id, "")
        state.exchange.stalled.append(worker)
        blocks = state.blocks.in_flight[work_id]
        request = worker_requests.request_gradient(self._progress.settings, state, worker, blocks)
        return Contribution(work_id, worker, request.kind, dict(request.params), has_inner=False)

    def take_failure(self, completed: WorkResult, failure: Failure) -> None:
        """Take a failed gradient. One that a global batch has lost with its worker is computed again."""
        state = self._progress.state
        dealer = self._progress.dealer
        work, result, _ = completed
        is_lost = RESIDENT in work.params and failure.cause in (*ABSENT, Cause.BAD_REPLY)
        if is_lost:
            self._control.membership.drop_failed(result.worker, failure)
        if not is_lost or self._progress.settings.shared is None or work.id not in state.blocks.in_flight:
            dealer.take_failure(completed, failure)
            return
        dealer.blame(state.blocks.in_flight[work.id][0].first, result)
        state.exchange.lost.append(step_replay_log.make_contribution(completed))
        if len(state.exchange.lost) == len(state.blocks.in_flight):
            self._replicas.logged_steps.abandon_round()

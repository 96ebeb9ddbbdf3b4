"""The gradients of the collective exchange, which stay on the workers, and the switch to that exchange."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from heapq import heapreplace
from statistics import median_low

from ripieno import behaviors
from ripieno.orchestrator.core.event_and_action_types import (
    REMOTE,
    RESIDENT,
    Cause,
    Failure,
    Json,
    Row,
    Work,
    WorkerAvailability,
    WorkResult,
    is_resident,
)
from ripieno.orchestrator.errors import RunFailed
from ripieno.orchestrator.strategies.batch_assignment import Span
from ripieno.orchestrator.strategies.training import step_replay_log, worker_requests
from ripieno.orchestrator.strategies.training.all_reduce_state import (
    Contribution,
    Exchange,
    InnerState,
    LoggedStep,
    Snapshot,
)
from ripieno.orchestrator.strategies.training.process_group_membership import ABSENT, Membership
from ripieno.orchestrator.strategies.training.step_driver import OVERLAP_BYTES
from ripieno.orchestrator.strategies.training.sync_training import SyncTraining
from ripieno.orchestrator.strategies.training.sync_training_settings import (
    Collective,
    GlobalBatch,
    SyncTrainingSettings,
)
from ripieno.orchestrator.strategies.training.training_state import Phase
from ripieno.orchestrator.strategies.worker_operation_request import WorkRequest


class ReplicaGradients(SyncTraining):
    """The part of `CollectiveTraining` up to the quorum. Counted gradients become an uncommitted step of the log."""

    def __init__(self, settings: SyncTrainingSettings, collective: Collective) -> None:
        super().__init__(settings)
        self.collective = collective

    @property
    def _exchange(self) -> Exchange:
        return self.state.exchange

    @property
    def _membership(self) -> Membership:
        grows_probes = behaviors.grows_link_probes(self.settings.behavior)
        return Membership(self._exchange, self.collective.min_workers, self._refuse, grows_probes=grows_probes)

    @property
    def _active(self) -> bool:
        return self.state.exchange.path == "collective"

    @property
    def _gang_params(self) -> Mapping[str, Json]:
        """The parameters from which a gang's processes decide whether each can step its own shard."""
        trainer = self.settings.trainer
        return {} if trainer is None else {"gang": trainer, "optimizer": self.settings.step_optimizer}

    @property
    def _steps_in_place(self) -> bool:
        """The only gang overwrites its optimizer's state, which saves a copy, since its steps are never late."""
        settings = self.settings
        is_single_gang = bool(settings.trainer and settings.local and settings.workers == 1)
        return is_single_gang and behaviors.steps_single_gang_in_place(settings.behavior)

    def may_ask(self, worker: str) -> bool:
        return super().may_ask(worker) and (not self._active or self._membership.holds_replica(worker))

    # -- choosing the path ------------------------------------------------------------------------------------------

    def _handle_init(self, completed: WorkResult) -> Sequence[Row]:
        large = completed.result.metrics.get("parameters", 0) >= self.collective.in_place_parameters
        self._exchange.alone = self.settings.single_worker and (self.collective.always or large)
        return super()._handle_init(completed)

    def _switch_if_useful(self, idle: WorkerAvailability) -> None:
        """Switch to the collective exchange if due. Called between rounds, when the engine has the whole state."""
        state, exchange = self.state, self._exchange
        remote = (REMOTE in idle.joined[worker].labels for worker in idle.free)
        if not (self.collective.always or exchange.alone or any(remote)):
            return
        parts = {"weights": state.weights, "optimizer": state.optimizer, "average": state.average}
        parts |= {f"kept.{number}": ref for number, ref in enumerate(state.kept)}
        exchange.path, exchange.snapshot = "collective", Snapshot({name: ref for name, ref in parts.items() if ref})
        exchange.snapshot_due_s = exchange.now_s + (self.collective.snapshot_s or step_replay_log.SNAPSHOT_S)
        state.inner.clear()

    def _refuse(self, problem: str, fix: str) -> bool:
        """Before the first step, fall back to the central exchange or end the run. Afterwards, return False."""
        exchange = self._exchange
        if exchange.log or is_resident(self.state.weights) or exchange.longest_s:
            return False
        if self.collective.required:
            raise RunFailed(f"train.exchange is collective, but {problem}. {fix}, or use train.exchange: central.")
        self._membership.warn(
            "gradients are averaged in one central process, which is slower between hosts than an all-reduce, "
            f"because {problem}. {fix}."
        )
        self.state.exchange = Exchange(path="central", warnings=exchange.warnings)
        self._publish()
        return True

    # -- gradients --------------------------------------------------------------------------------------------------

    @property
    def _replicas_are_current(self) -> bool:
        exchange = self._exchange
        return exchange.applied == len(exchange.log) and not exchange.distributing

    @property
    def _may_compute(self) -> bool:
        """A single CPU worker waits for its snapshot, whose copy then takes the memory of the activations."""
        waits = self._exchange.alone and not self.settings.on_workers and self._exchange.next_snapshot is not None
        return self._replicas_are_current and not waits

    def _can_compute(self, worker: str) -> bool:
        return not self._active or (self._may_compute and self._membership.holds_replica(worker))

    def _request_global_batch(self, shared: GlobalBatch, free: int) -> list[Work]:
        """Gradients stay where they are computed, so each is given to the member that will finish it first."""
        state, exchange = self.state, self._exchange
        if not self._active:
            return super()._request_global_batch(shared, free)
        if state.blocks.in_flight or not self._may_compute or not (holders := self._membership.list_holders()):
            return []
        holders = [worker for worker in holders if worker not in exchange.stalled] or holders
        return [self._request_gradient(*part) for part in self._divide_global_batch(shared, holders)]

    def _divide_global_batch(self, shared: GlobalBatch, holders: Sequence[str]) -> list[tuple[str, bool, list[int]]]:
        """Return each gradient's worker, whether it is that worker's last, and the blocks to load ahead."""
        state, exchange = self.state, self._exchange
        state.batches.num_workers = len(holders)
        default_s = min(exchange.gradient_s.values(), default=1.0)
        gradient_s = {worker: max(exchange.gradient_s.get(worker, default_s), 1e-6) for worker in holders}
        planned_s = gradient_s
        if self.settings.prefetch:  # batches can be loaded ahead only while their assignment stays the same
            usual_s = median_low(gradient_s.values())
            planned_s = {worker: usual_s * max(round(time_s / usual_s), 1) for worker, time_s in gradient_s.items()}
        counts, chosen = dict.fromkeys(holders, 0), list[str]()
        ends = sorted((planned_s[worker], rank, worker) for rank, worker in enumerate(holders))
        for _ in range(shared.round_up(len(holders))):
            _, rank, worker = ends[0]
            chosen.append(worker)
            counts[worker] += 1
            heapreplace(ends, ((counts[worker] + 1) * planned_s[worker], rank, worker))
        for worker in holders:
            if not counts[worker]:
                exchange.gradient_s[worker] = 0.9 * gradient_s[worker]  # so that it is eventually timed again
        depth, expected = self.settings.prefetch, {worker: list[int]() for worker in holders}
        for worker, block in zip(chosen * (depth + 1), state.blocks.iter_unassigned(), strict=False):
            expected[worker].append(block)
        parts = []
        for worker in chosen:
            counts[worker] -= 1
            del expected[worker][0]
            parts.append((worker, not counts[worker], expected[worker][:depth]))
        return parts

    def _request_gradient(self, worker: str, last: bool = True, upcoming: Sequence[int] = ()) -> Work:
        state, exchange = self.state, self._exchange
        if not self._active:
            return super()._request_gradient(worker)
        if not state.blocks.in_flight:
            exchange.round_started_s = exchange.now_s
        request = self._request_next_blocks(worker)
        params = {**request.params, "chance": state.blocks.in_flight[state.next_id][0].first}
        if upcoming:
            params["upcoming"] = [divmod(block, state.blocks.per_epoch) for block in upcoming]
        inner = exchange.inner.get(worker)
        overlap = last and self._may_overlap(worker, len(exchange.members.hosts))
        return self._bind_to_replica(request._replace(params=params), inner, overlap)

    def _may_overlap(self, worker: str, members: int) -> bool:
        """A suspect's gradient is counted only once it has succeeded."""
        return self._exchange.gradient_bytes >= OVERLAP_BYTES and members > 1 and worker not in self.state.suspects

    def _describe_gradient(self, worker: str, blocks: Sequence[Span], overlap: bool = False) -> dict[str, Json]:
        """Return the parameters of a gradient under a lease."""
        state, settings = self.state, self.settings
        request = worker_requests.request_gradient(settings, state, worker, blocks)
        params = worker_requests.add_gang_trainer(request, settings.trainer).params
        return {
            **params,
            "model": settings.model,
            RESIDENT: {"version": state.step, "overlap": overlap, **self._gang_params},
        }

    @property
    def _is_audit_due(self) -> bool:
        return self.collective.audit_every is not None and self.state.step % self.collective.audit_every == 0

    def _bind_to_replica(self, request: WorkRequest, inner: InnerState | None, overlap: bool = False) -> Work:
        """Make a gradient or local steps use the worker's replica, and leave their outputs there."""
        inputs, options = {"weights": self._exchange.weights}, {"version": self._version, "overlap": overlap}
        if inner is not None and inner.worker in ("", request.place.worker):
            inputs["inner"] = inner.ref
        resident_inner = {"inner": inputs["inner"]} if is_resident(inputs.get("inner", "")) else {}
        options |= {"in_place": True} if self._steps_in_place else {}
        self._exchange.requested[self.state.next_id] = request.place.worker
        params = {**request.params, RESIDENT: {**options, **resident_inner, **self._gang_params}}
        return self._work(request._replace(inputs=inputs, params=params))

    @property
    def _version(self) -> int:
        """The number of steps that the current replica has taken. A worker rejects work for another version."""
        exchange = self._exchange
        return self.state.step - (len(exchange.log) - exchange.applied) + (self.state.phase is Phase.AGGREGATE)

    def _handle_gradient_failure(self, completed: WorkResult, failure: Failure) -> None:
        state, exchange, worker = self.state, self._exchange, completed.result.worker
        if RESIDENT not in completed.work.params or failure.cause not in (*ABSENT, Cause.BAD_REPLY):
            super()._handle_gradient_failure(completed, failure)
            return
        self._membership.drop_failed(worker, failure)
        if self.settings.shared is None or completed.work.id not in state.blocks.in_flight:
            super()._handle_gradient_failure(completed, failure)
            return
        self._blame(state.blocks.in_flight[completed.work.id][0].first, completed.result)
        exchange.lost.append(
            step_replay_log.make_contribution(completed)
        )  # recomputed, so that the step's batch is unchanged
        if len(exchange.lost) == len(state.blocks.in_flight):
            self._abandon_round()

    def _handle_quorum(self, counted: Sequence[WorkResult]) -> None:
        state, exchange = self.state, self._exchange
        if not self._active:
            super()._handle_quorum(counted)
            return
        state.gradients = self._collect_gradients(counted)
        contributions, exchange.lost = exchange.lost, []
        for completed in counted:
            contributions.append(step_replay_log.make_contribution(completed))
            self._locate(contributions[-1], completed)
        if self.collective.replaces_stalled:
            missing = state.blocks.in_flight.keys() - {contribution.id for contribution in contributions}
            contributions += map(self._replace_gradient, sorted(missing))
        exchange.log.append(LoggedStep(sorted(contributions, key=lambda contribution: contribution.id)))
        state.phase, state.phase_requested, exchange.quorum_met_s = Phase.AGGREGATE, True, exchange.now_s

    def _replace_gradient(self, work_id: int) -> Contribution:
        """Return a gradient that missed the deadline as a lost one, which another member then computes."""
        state, worker = self.state, self._exchange.requested.get(work_id, "")
        self._exchange.stalled.append(worker)
        request = worker_requests.request_gradient(self.settings, state, worker, state.blocks.in_flight[work_id])
        return Contribution(work_id, worker, request.kind, dict(request.params), has_inner=False)

    def _locate(self, contribution: Contribution, completed: WorkResult) -> None:
        """Record which worker holds a gradient, unless that worker has been dropped."""
        exchange, (work, result, dispatched_s) = self._exchange, completed
        contribution.samples = result.metrics["samples"]
        contribution.weight = result.metrics.get("weight", contribution.samples)
        contribution.computed_s = result.computed_s
        exchange.longest_s = max(exchange.longest_s, result.received_s - dispatched_s)
        if work.id in exchange.requested:
            contribution.worker, contribution.work_id = result.worker, work.id
            exchange.gradient_s[result.worker] = result.computed_s

    def _abandon_round(self) -> None:
        """Restart a round that has no gradient left, releasing all its blocks."""
        for work_id in list(self.state.blocks.in_flight):
            self.state.blocks.release(work_id)
        self.state.gradients, self._exchange.lost = [], []
        self._publish()

"""All-reduce training in which the engine grants leases of many steps, and takes no part in a step.

A lease ends after a few seconds, before anything that needs the engine, or at the first failure. One member reports its
steps. Nothing is published before that report is journaled, and unreported steps are lost together with their weights.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from statistics import median_low

from msgspec.structs import replace

from ripieno.orchestrator.core.event_and_action_types import (
    AUDIT,
    EXPORT,
    FAILED_BLOCK,
    JOIN,
    LEASE,
    RECEIVE,
    STEPS,
    TERMS,
    Actions,
    Cause,
    Counts,
    Json,
    Place,
    Row,
    Work,
    WorkerAvailability,
    WorkResult,
    make_resident_ref,
)
from ripieno.orchestrator.strategies.batch_assignment import Span
from ripieno.orchestrator.strategies.training import worker_requests
from ripieno.orchestrator.strategies.training.all_reduce_state import Batch, Exchange, Lease
from ripieno.orchestrator.strategies.training.all_reduce_training import CollectiveTraining
from ripieno.orchestrator.strategies.training.lease_messages import (
    CONNECTED,
    DIFFERS,
    FAILED_STEP,
    MAX_GRADIENTS,
    MAX_STEPS,
    Report,
    Terms,
    add_rounds,
    choose_lease_s,
    decode_report,
    encode_message,
)
from ripieno.orchestrator.strategies.training.training_state import Phase
from ripieno.orchestrator.strategies.worker_operation_request import WorkRequest

BUILT_IN_QUORUMS = ("full", "static", "dynamic", "dbw", "rate", "adasync")
"""A plug-in may be installed only on the engine's host."""

REPORTED = ("step", "blocks", "in_time", "suspects", "lateness", "scale", "batches", "signals", "averages", "kept")
TIMED = ("gradient_s", "gradient_bytes", "longest_s", "round_s", "exchange_s", "overlaps", "slowest_backward_s")
"""The fields of `State` and of `Exchange` that the members update."""


class LeasedTraining(CollectiveTraining):
    """`CollectiveTraining` whose new steps are taken under leases.

    The base class forms the group, takes snapshots and repeats logged steps. It also runs the rounds that need the
    engine anyway: those of local SGD, a supernet search, a plug-in quorum, and pools that compute in its own process.
    """

    _unrecorded: tuple[Report, float] | None = None  # a report and its start, between `tell` and `add_actions`

    @property
    def _grants_leases(self) -> bool:
        return self._active and self._exchange.lease.supported and not (self.settings.local or self.extend_gradient)

    def tell(self, results: Sequence[WorkResult]) -> Sequence[Row]:
        lease = self._exchange.lease
        for work, result, _ in results:
            if work.kind == JOIN and result.failure is None:
                lease.supported = LEASE in result.metrics and self.collective.quorum in BUILT_IN_QUORUMS
            if step := lease.checkpoints.pop(work.id, 0):
                if result.failure is not None:
                    self._membership.warn(
                        f"the checkpoint of step {step} is replaced by a later one: {result.failure.message}"
                    )
                    self.state.checkpointed, lease.lost_checkpoint = self.state.checkpointed - 1, True
                for weights in result.outputs.values():
                    self._keep_checkpoint(step, weights)
        return super().tell([completed for completed in results if completed.work.kind != RECEIVE])

    @property
    def _should_end_lease(self) -> bool:
        exchange = self._exchange
        drains = self.is_saving_worker_state and exchange.next_snapshot is None
        return self.state.stopping or self.stopped_early or drains or bool(exchange.members.waiting)

    def add_actions(self, actions: Actions) -> None:
        """Cancel a lease that should end early, and add the rounds of one that has ended, on the engine's clock."""
        batch, lease = self._exchange.batch, self._exchange.lease
        if batch and batch.kind == LEASE and not lease.cancelled and self._should_end_lease:
            actions.cancel.append(min(batch.in_flight))  # that member's next vote tells the others
            lease.cancelled = True
        if self._unrecorded is not None:
            add_rounds(actions, *self._unrecorded, self._exchange.now_s)
            self._unrecorded = None

    # -- granting ---------------------------------------------------------------------------------------------------

    def _next_batch(self) -> list[Work]:
        exchange, lease = self._exchange, self._exchange.lease
        if furthest := self._find_furthest():
            return self._start(LEASE, {furthest: {"reports": True}}, exchange.replica_inputs)
        if lease.steps:  # those that were further have left
            self._settle(None)
        differs, lease.differs = lease.differs, False
        return (self._verify() if differs else []) or super()._next_batch()

    def _export_model(self) -> list[Work]:
        """Let training continue while a checkpoint is uploaded, unless the same weights are needed for more."""
        state, exchange, evaluations = self.state, self._exchange, self._evaluations
        if exchange.lease.checkpoints:  # one upload at a time
            return []
        is_retry, exchange.lease.lost_checkpoint = exchange.lease.lost_checkpoint, False
        if not self._grants_leases or is_retry or exchange.alone or not self._checkpoint_due:
            return super()._export_model()
        if evaluations.is_training_over or state.due(self.settings.evaluate_every, state.evaluations, state.step):
            return super()._export_model()
        worker, params = self._membership.list_holders()[0], {"parts": self._parts_to_export()}
        work = self._request_control(EXPORT, worker, Counts.BACKGROUND, params, exchange.replica_inputs)
        exchange.lease.checkpoints[work.id], state.checkpointed = state.step, state.checkpointed + 1
        self._publish()
        return [work, *self._next_batch()]

    def _request_gradients(self, idle: WorkerAvailability) -> list[Work]:
        if not self._grants_leases:
            return super()._request_gradients(idle)
        state, exchange, lease = self.state, self._exchange, self._exchange.lease
        busy, lease.busy = [worker for worker in lease.busy if worker in idle.free], []
        requests = [self._occupy(worker) for worker in busy]
        if state.evaluation is not None and worker_requests.evaluates_on_workers(state, self.settings):
            state.evaluation.all_at_once = True
        elif state.phase is Phase.GRADIENTS and exchange.batch is None and self._may_compute and self._has_group(idle):
            requests += self._grant([*busy, *(worker for worker in exchange.members.hosts if worker not in idle.free)])
        return requests

    def _occupy(self, worker: str) -> Work:
        """Return work that does nothing. It holds the worker's slot until a dropped gradient ends or times out."""
        timeout_s = self.collective.get_hang_s(0.0)  # the next lease's votes notice a hang sooner
        return self._work(WorkRequest(RECEIVE, {}, {}, Place(worker), Counts.TRANSFER))._replace(timeout_s=timeout_s)

    def _has_group(self, idle: WorkerAvailability) -> bool:
        members, now_s = self._exchange.members, self._exchange.now_s
        excluded = sum(end_s > now_s and worker in idle.ready for worker, end_s in members.excluded.items())
        enough = len(idle.ready) - excluded >= self.collective.min_workers
        return enough and members.connected and 0 < len(members.hosts) == len(self._membership.list_holders())

    def _grant(self, busy: list[str]) -> list[Work]:
        """Start a lease. Those of a new group are short at first, so that a fault that recurs loses little."""
        state, settings, exchange, lease = self.state, self.settings, self._exchange, self._exchange.lease
        members = list(exchange.members.hosts)
        if lease.generation != exchange.members.generation:
            lease.generation, lease.taken = exchange.members.generation, 0
        gradients = settings.shared.max_gradients if settings.shared else len(members)
        lease.cancelled = self._should_end_lease
        steps = 1 if lease.cancelled else min(1 + lease.taken, MAX_STEPS, MAX_GRADIENTS // gradients)
        seconds = choose_lease_s(len(members))
        if self.collective.snapshot_s:
            seconds = min(seconds, self.collective.snapshot_s)
        timed = Exchange(alone=exchange.alone, **{name: getattr(exchange, name) for name in TIMED})
        copy = replace(state, exchange=timed, evaluation=None)
        terms = encode_message(Terms(settings, self.collective, copy, members, busy, steps, seconds))
        block = state.blocks.lowest
        common = {AUDIT: self._describe_gradient("", [Span(block, block + 1)])} if self._is_audit_due else {}
        params: dict[str, Mapping[str, Json]] = dict.fromkeys(members, common)
        params[members[0]], lease.started_s = {**common, TERMS: terms}, exchange.now_s
        # The members notice a hung gradient or link themselves. This limit is for a process that cannot.
        timeout_s = seconds + (gradients / len(members) + 1) * self.collective.get_hang_s(exchange.longest_s)
        return [
            work._replace(timeout_s=timeout_s + (work.timeout_s or 0.0))
            for work in self._start(LEASE, params, exchange.replica_inputs)
        ]

    # -- reports ----------------------------------------------------------------------------------------------------

    def _take_answer(self, batch: Batch, completed: WorkResult) -> Sequence[Row]:
        if batch.kind != LEASE:
            return super()._take_answer(batch, completed)
        exchange, lease, (work, result, _) = self._exchange, self._exchange.lease, completed
        del batch.in_flight[work.id]
        if STEPS in result.metrics:
            lease.steps[result.worker] = int(result.metrics[STEPS])
        if result.report:
            lease.report, lease.reported_by = result.report, work.id
        lease.differs |= DIFFERS in result.metrics
        if result.failure is not None:
            self._take_lease_failure(batch, completed)
        if batch.in_flight or not self._active:
            return ()
        exchange.batch = None
        exchange.members.connected &= not batch.failed
        report, furthest = decode_report(lease.report) if lease.report else None, self._find_furthest()
        if furthest and (report is None or len(report.steps) < lease.steps[furthest]):
            return ()  # the survivors of a failure can be one step apart
        return self._settle(report)

    def _take_lease_failure(self, batch: Batch, completed: WorkResult) -> None:
        lease, result = self._exchange.lease, completed.result
        assert result.failure is not None
        if FAILED_STEP in result.metrics:
            if result.failure.cause is Cause.USER_ERROR and lease.failed_in != self._exchange.members.generation:
                step, lease.failed_in = int(result.metrics[FAILED_STEP]), self._exchange.members.generation
                lease.step_errors = {step: lease.step_errors.get(step, 0) + 1}
                self._check_step_errors(lease.step_errors[step], result.worker, result.failure)
        elif result.failure.cause not in (Cause.NETWORK, Cause.CANCELLED):
            lease.failures.append(result._replace(report=b""))
        if CONNECTED not in result.metrics:
            self._take_failure(batch, completed, result.failure)
        if result.failure.cause is Cause.UNFIT:
            self._membership.warn(f"{result.worker}: {result.failure.message}")

    def _find_furthest(self) -> str:
        """Return the member with the most steps that are not accounted for yet, or ""."""
        steps, holds_replica = self._exchange.lease.steps, self._membership.holds_replica
        return max((name for name in steps if steps[name] and holds_replica(name)), key=steps.__getitem__, default="")

    def _settle(self, report: Report | None) -> Sequence[Row]:
        """End the lease with these steps. Members with another number of steps need a new copy of the replica."""
        state, exchange, lease = self.state, self._exchange, self._exchange.lease
        steps, members = len(report.steps) if report else 0, exchange.members
        members.holders = {worker: None for worker in members.holders if lease.steps.get(worker) == steps}
        exchange.unverified |= steps > 0 or lease.differs
        if report is not None:
            self._apply(report, lease)
        blocks = report.blocks if report else {failed.worker: state.blocks.lowest for failed in lease.failures[:1]}
        for failed in lease.failures:
            if (block := failed.metrics.get(FAILED_BLOCK, blocks.get(failed.worker))) is not None:
                self._blame(int(block), failed)
        lease.steps, lease.report, lease.failures = {}, b"", []
        return [*report.rows, *self._after_step()] if report and steps else ()

    def _apply(self, report: Report, lease: Lease) -> None:
        state, exchange = self.state, self._exchange
        self._unrecorded = report, lease.started_s
        lease.busy = [times.worker for times in report.times if not times.gradients]
        if not report.steps:
            return
        for name in REPORTED:
            setattr(state, name, getattr(report.state, name))
        for name in TIMED:
            setattr(exchange, name, getattr(report.state.exchange, name))
        exchange.weights, exchange.rest = (make_resident_ref(lease.reported_by, part) for part in ("weights", "state"))
        state.weights = state.optimizer = exchange.weights
        if report.state.average != state.average:
            state.average = exchange.weights
        for warning in report.state.exchange.warnings:
            self._membership.warn(warning)
        exchange.log += report.steps
        exchange.applied, exchange.failures = len(exchange.log), 0
        lease.taken += len(report.steps)
        if lease.taken > 1:  # a vote has found equal weights after a step
            exchange.members.tied = []
            for worker in exchange.members.holders:
                exchange.members.mismatches.pop(worker, None)
        self._membership.watch_links(median_low(report.reduce_s))

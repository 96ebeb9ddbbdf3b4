"""The engine's side of leases, in which the members of an all-reduce take many steps without it.

A lease ends after a few seconds, before anything that needs the engine, or at the first failure. One member reports its
steps. Nothing is published before that report is journaled, and unreported steps are lost together with their weights.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from statistics import median_low

from msgspec.structs import replace

from ripieno._shared.warning_kinds import Warn
from ripieno.orchestrator.engine.core.messages import (
    AUDIT,
    FAILED_BLOCK,
    JOIN,
    LEASE,
    RECEIVE,
    STEPS,
    TERMS,
    Actions,
    Cause,
    Counts,
    Failure,
    Json,
    Place,
    Result,
    Row,
    Work,
    WorkerAvailability,
    WorkResult,
    make_resident_ref,
)
from ripieno.orchestrator.runtime.strategy.batch_assignment import Span
from ripieno.orchestrator.runtime.strategy.worker_operation_request import WorkRequest
from ripieno.orchestrator.train.strategy import worker_requests
from ripieno.orchestrator.train.strategy.all_reduce_state import Batch, Exchange
from ripieno.orchestrator.train.strategy.control_batches import check_step_errors
from ripieno.orchestrator.train.strategy.lease_messages import (
    CONNECTED,
    DIFFERS,
    FAILED_STEP,
    MAX_GRADIENTS,
    MAX_STEPS,
    READS_LATE,
    Report,
    Terms,
    add_rounds,
    choose_lease_s,
    decode_report,
    encode_message,
)
from ripieno.orchestrator.train.strategy.per_step_rounds import PerStepRounds
from ripieno.orchestrator.train.strategy.replicas import Replicas
from ripieno.orchestrator.train.strategy.training_progress import Progress
from ripieno.orchestrator.train.strategy.training_state import Phase

BUILT_IN_QUORUMS = ("full", "static", "dynamic", "dbw", "rate", "adasync")
"""A plug-in may be installed only on the engine's host."""

REPORTED = ("step", "blocks", "in_time", "suspects", "lateness", "scale", "batches", "signals", "averages", "kept")
TIMED = ("gradient_s", "gradient_bytes", "longest_s", "round_s", "exchange_s", "overlaps", "slowest_backward_s")
"""The fields of `State` and of `Exchange` that the members update."""


class Leases:
    """Rounds that the members decide by themselves. The engine grants a lease, and applies its report.

    Args:
        per_step: Ends a round that was open when the workers turned out to accept leases.
    """

    def __init__(self, progress: Progress, replicas: Replicas, per_step: PerStepRounds) -> None:
        self._progress = progress
        self._replicas = replicas
        self._control = replicas.control
        self._collective = replicas.control.collective
        self._unrecorded: tuple[Report, float] | None = None  # a report and its start, from `tell` to `add_actions`
        self.may_ask = per_step.may_ask
        self.take_quorum = per_step.take_quorum

    def take_join(self, completed: WorkResult) -> None:
        """Note whether the workers accept leases, if this is a worker's answer to an invitation."""
        work, result, _ = completed
        if work.kind == JOIN and result.failure is None:
            is_known = self._collective.quorum in BUILT_IN_QUORUMS
            self._control.exchange.lease.supported = LEASE in result.metrics and is_known

    def add_actions(self, actions: Actions) -> None:
        """Cancel a lease that should end early, and add the rounds of one that has ended, on the engine's clock."""
        exchange = self._control.exchange
        batch = exchange.batch
        if batch and batch.kind == LEASE and not exchange.lease.cancelled and self._should_end:
            actions.cancel.append(min(batch.in_flight))  # that member's next vote tells the others
            exchange.lease.cancelled = True
        if self._unrecorded is not None:
            add_rounds(actions, *self._unrecorded, exchange.now_s)
            self._unrecorded = None

    @property
    def _should_end(self) -> bool:
        progress = self._progress
        exchange = progress.state.exchange
        drains = self._replicas.is_snapshot_requested and exchange.next_snapshot is None
        return progress.state.stopping or progress.evaluations.stopped_early or drains or bool(exchange.members.waiting)

    # -- granting ---------------------------------------------------------------------------------------------------

    def request_gradients(self, idle: WorkerAvailability) -> list[Work]:
        state = self._progress.state
        exchange = state.exchange
        busy = [worker for worker in exchange.lease.busy if worker in idle.free]
        exchange.lease.busy = []
        works = [self._occupy(worker) for worker in busy]
        is_ready = state.phase is Phase.GRADIENTS and exchange.batch is None and self._replicas.may_compute
        if state.evaluation is not None and worker_requests.evaluates_on_workers(state, self._progress.settings):
            state.evaluation.all_at_once = True
        elif is_ready and self._has_group(idle):
            works += self._grant([*busy, *(worker for worker in exchange.members.hosts if worker not in idle.free)])
        return works

    def _occupy(self, worker: str) -> Work:
        """Return work that does nothing. It holds the worker's slot until a dropped gradient ends or times out."""
        work = self._progress.make_work(WorkRequest(RECEIVE, {}, {}, Place(worker), Counts.TRANSFER))
        return work._replace(timeout_s=self._collective.get_hang_s(0.0))  # the next lease's votes notice a hang sooner

    def _has_group(self, idle: WorkerAvailability) -> bool:
        exchange = self._control.exchange
        members = exchange.members
        excluded = sum(end_s > exchange.now_s and worker in idle.ready for worker, end_s in members.excluded.items())
        enough = len(idle.ready) - excluded >= self._collective.min_workers
        return enough and members.connected and 0 < len(members.hosts) == len(self._control.membership.list_holders())

    def _grant(self, busy: list[str]) -> list[Work]:
        """Start a lease. Those of a new group are short at first, so that a fault that recurs loses little."""
        state = self._progress.state
        settings = self._progress.settings
        collective = self._collective
        exchange = state.exchange
        lease = exchange.lease
        members = list(exchange.members.hosts)
        if lease.generation != exchange.members.generation:
            lease.generation = exchange.members.generation
            lease.taken = 0
        lease.cancelled = self._should_end
        lease.started_s = exchange.now_s
        gradients = settings.shared.max_gradients if settings.shared else len(members)
        steps = 1 if lease.cancelled else min(1 + lease.taken, MAX_STEPS, MAX_GRADIENTS // gradients)
        seconds = choose_lease_s(len(members))
        if collective.snapshot_s:
            seconds = min(seconds, collective.snapshot_s)
        timed = Exchange(alone=exchange.alone, **{name: getattr(exchange, name) for name in TIMED})
        copy = replace(state, exchange=timed, evaluation=None)
        terms = encode_message(Terms(settings, collective, copy, members, busy, steps, seconds))
        common: dict[str, Json] = {}
        if collective.is_audit_due(state.step):
            block = state.blocks.lowest
            common[AUDIT] = worker_requests.describe_leased_gradient(settings, state, "", [Span(block, block + 1)])
        has_one_gradient = exchange.alone and settings.shared is None
        if has_one_gradient and collective.dtype != "bfloat16" and state.step >= lease.reads_late_from:
            common[READS_LATE] = True
        params: dict[str, Mapping[str, Json]] = dict.fromkeys(members, common)
        params[members[0]] = {**common, TERMS: terms}
        # The members notice a hung gradient or link themselves. This limit is for a process that cannot.
        timeout_s = seconds + (gradients / len(members) + 1) * collective.get_hang_s(exchange.longest_s)
        works = self._control.start(LEASE, params, exchange.replica_inputs)
        return [work._replace(timeout_s=timeout_s + (work.timeout_s or 0.0)) for work in works]

    # -- reports ----------------------------------------------------------------------------------------------------

    def take_answer(self, batch: Batch, completed: WorkResult) -> Sequence[Row]:
        """Take a member's answer. After the last one, apply the report if it has the steps of the furthest member."""
        exchange = self._control.exchange
        lease = exchange.lease
        work, result, _ = completed
        del batch.in_flight[work.id]
        if STEPS in result.metrics:
            lease.steps[result.worker] = int(result.metrics[STEPS])
        if result.report:
            lease.report = result.report
            lease.reported_by = work.id
        lease.differs |= DIFFERS in result.metrics
        if result.failure is not None:
            self._take_failure(batch, result, result.failure)
        if batch.in_flight or not self._control.exchange.is_active:  # a failure may have ended the all-reduce
            return ()
        exchange.batch = None
        exchange.members.connected &= not batch.failed
        report = decode_report(lease.report) if lease.report else None
        furthest = self._find_furthest()
        if furthest and (report is None or len(report.steps) < lease.steps[furthest]):
            return ()  # the survivors of a failure can be one step apart
        return self._settle(report)

    def request_settlement(self) -> list[Work]:
        """Return the batch that the last lease still needs, if any: a missing report, or the members' checksums."""
        exchange = self._control.exchange
        lease = exchange.lease
        if furthest := self._find_furthest():
            return self._control.start(LEASE, {furthest: {"reports": True}}, exchange.replica_inputs)
        if lease.steps:  # those that were further have left
            self._settle(None)
        if not lease.differs:
            return []
        lease.differs = False
        return self._replicas.verify()

    def _take_failure(self, batch: Batch, result: Result, failure: Failure) -> None:
        exchange = self._control.exchange
        lease = exchange.lease
        if FAILED_STEP in result.metrics:
            # Steps that wait for their checks find the batch to blame. Doubling bounds the repeated losses.
            lease.reads_late_from = 2 * int(result.metrics[FAILED_STEP])
            if failure.cause is Cause.USER_ERROR and lease.failed_in != exchange.members.generation:
                step = int(result.metrics[FAILED_STEP])
                lease.failed_in = exchange.members.generation
                lease.step_errors = {step: lease.step_errors.get(step, 0) + 1}
                check_step_errors(lease.step_errors[step], result.worker, failure)
        elif failure.cause not in (Cause.NETWORK, Cause.CANCELLED):
            lease.failures.append(result._replace(report=b""))
        if CONNECTED not in result.metrics:
            self._control.take_failure(batch, result.worker, failure)
        if failure.cause is Cause.UNFIT:
            exchange.warn(Warn.RECOVERED.text(f"{result.worker}: {failure.message}"))

    def _find_furthest(self) -> str:
        """Return the member with the most steps that are not accounted for yet, or ""."""
        steps = self._control.exchange.lease.steps
        holders = (name for name in steps if steps[name] and self._control.membership.holds_replica(name))
        return max(holders, key=steps.__getitem__, default="")

    def _settle(self, report: Report | None) -> Sequence[Row]:
        """End the lease with these steps. Members with another number of steps need a new copy of the replica."""
        state = self._progress.state
        exchange = state.exchange
        lease = exchange.lease
        members = exchange.members
        steps = len(report.steps) if report else 0
        members.holders = {worker: None for worker in members.holders if lease.steps.get(worker) == steps}
        exchange.unverified |= steps > 0 or lease.differs
        if report is not None:
            self._apply(report)
        blocks = report.blocks if report else {failed.worker: state.blocks.lowest for failed in lease.failures[:1]}
        for failed in lease.failures:
            if (block := failed.metrics.get(FAILED_BLOCK, blocks.get(failed.worker))) is not None:
                self._progress.dealer.blame(int(block), failed)
        lease.steps = {}
        lease.report = b""
        lease.failures = []
        return [*report.rows, *self._replicas.finish_step()] if report and steps else ()

    def _apply(self, report: Report) -> None:
        state = self._progress.state
        exchange = state.exchange
        lease = exchange.lease
        self._unrecorded = report, lease.started_s
        lease.busy = [times.worker for times in report.times if not times.gradients]
        if not report.steps:
            return
        for name in REPORTED:
            setattr(state, name, getattr(report.state, name))
        for name in TIMED:
            setattr(exchange, name, getattr(report.state.exchange, name))
        exchange.weights = make_resident_ref(lease.reported_by, "weights")
        exchange.rest = make_resident_ref(lease.reported_by, "state")
        state.weights = state.optimizer = exchange.weights
        if report.state.average != state.average:
            state.average = exchange.weights
        for warning in report.state.exchange.warnings:
            exchange.warn(warning)
        exchange.log += report.steps
        exchange.applied = len(exchange.log)
        exchange.failures = 0
        lease.taken += len(report.steps)
        if lease.taken > 1:  # a vote has found equal weights after a step
            exchange.members.tied = []
            for worker in exchange.members.holders:
                exchange.members.mismatches.pop(worker, None)
        self._control.membership.watch_links(median_low(report.reduce_s))

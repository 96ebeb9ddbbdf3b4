"""A member's training loop under a lease, and the repetition of a lease's steps in one process."""

from __future__ import annotations

from base64 import b64decode
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager
from functools import partial
from itertools import count
from math import inf
from statistics import fmean
from threading import TIMEOUT_MAX, Lock
from time import perf_counter
from typing import Any, NamedTuple, cast

from msgspec.structs import replace

from ripieno.orchestrator.core.engine_interfaces import Values
from ripieno.orchestrator.core.event_and_action_types import (
    FAILED_BLOCK,
    FASTEST,
    GRADIENTS_DONE,
    REPORT,
    RETRY,
    STEPS,
    TERMS,
    ClosedRound,
    Decision,
    DecisionRecord,
    Json,
    Ref,
    Work,
    is_resident,
)
from ripieno.orchestrator.core.retry_policy import MIN_TIMEOUT_S
from ripieno.orchestrator.quorum import make_quorum
from ripieno.orchestrator.quorum.fixed_batch_deadline import FixedBatchDeadline
from ripieno.orchestrator.strategies.training import step_replay_log
from ripieno.orchestrator.strategies.training.gradient_statistics import compute_signals
from ripieno.orchestrator.strategies.training.lease_messages import (
    DIFFERS,
    FAILED_STEP,
    ID_BITS,
    decode_report,
    decode_terms,
    encode_message,
)
from ripieno.orchestrator.strategies.training.lease_steps import LeaseSteps
from ripieno.orchestrator.strategies.training.training_state import Gradient
from ripieno.orchestrator.worker_pools.executor_interface import Execute
from ripieno.orchestrator.workers.lease_timings import GroupQuorum, TimesLog
from ripieno.trainers.distributed import RANKS
from ripieno.trainers.errors import BackwardTimeout, ExchangeAborted, ReplicasDiffer
from ripieno.trainers.gradient_exchange.quorum_all_reduce import Counted, Pass, QuorumAllReduce, Rule

FIXED_QUORUMS = ("full", "static")
"""Quorums that need no evidence, which saves a vote per step."""

SLICED = ("slice_norm2", "effective_learning_rate", *step_replay_log.SUMMED)
"""Metrics of a step that each member computes on its own slice of the weights."""


class Operations(NamedTuple):
    """The worker's operations that a lease calls.

    Attributes:
        compute: Queues a gradient for the compute thread.
        reduce: Runs work of the kind "reduce" and returns its metrics.
        step: Likewise for the kind "step".
        confirms: The weights are on an accelerator, where `reduce` returns the checksum that `step` did not wait for.
    """

    compute: Callable[[Work, Pass], None]
    reduce: Callable[[Work], Mapping[str, float]]
    step: Callable[[Work], Mapping[str, float]]
    confirms: bool = False


class LeaseLoop:
    """Runs the leases of one process group. `run` may be abandoned in its thread; `close` then ends its effects.

    Attributes:
        metrics: The result of the latest lease so far.
    """

    def __init__(self, votes: QuorumAllReduce, operations: Operations) -> None:
        self.votes, self._operations, self._group = votes, operations, votes.group
        self.metrics: dict[str, float] = {STEPS: 0.0}
        self._changing, self._closed = Lock(), False
        self._error: BaseException | None = None
        self._plan: LeaseSteps | None = None
        self._quorum: GroupQuorum | None = None
        self._note: dict[str, float] = {}  # this member's times and statistics of the last step
        self._last: tuple[list[Gradient], dict[str, float]] = [], {}  # that step's gradients and metrics
        self._lr_ratio, self._has_stepped = 0.0, False
        self._running_s: dict[int, float] = {}  # the age of each rank's dropped gradient

    def prepare(self, work: Work, is_cancelled: Callable[[], bool] = bool) -> None:
        """Forget the previous lease. The new one ends with the first step that begins after it is cancelled."""
        self._is_cancelled = is_cancelled
        self._work, self._plan, self.metrics = work, None, {STEPS: 0.0}
        self._started_s = self.votes.voted_s = perf_counter()
        self.votes.stopping, self.votes.failed = False, None

    def run(self) -> None:
        """Take the steps of the prepared lease. Raises what the group, the all-reduce or the optimizer raises."""
        terms = decode_terms(self._group.broadcast(cast(bytes, self._work.params.get(TERMS, b""))))
        settings, collective, busy = terms.settings, terms.collective, set(terms.busy)
        with self._change():
            self._times = TimesLog(terms.members, max(len(terms.members), settings.workers if settings.shared else 0))
            plan = self._plan = LeaseSteps(terms)
        if self._quorum is None:
            name, options = collective.quorum, collective.quorum_options
            quorum = FixedBatchDeadline() if collective.replaces_stalled else make_quorum(name, **options)
            retries = settings.waits_for_retries
            self._quorum = GroupQuorum(quorum, terms.members, collective.seed, waits_for_retries=retries)
        try:
            while self._take_step(plan, self._quorum, busy) and not (self.votes.stopping or plan.needs_engine):
                busy = {terms.members[rank] for rank in self._running_s}
        except ReplicasDiffer:
            self.metrics[DIFFERS] = 1.0

    def close(self) -> BaseException | None:
        """Wait for an optimizer step in progress, and allow no further one. Return its error, if any."""
        self._closed = True
        if not self._changing.acquire(timeout=(limit_s := min(max(self.votes.hang_s, MIN_TIMEOUT_S), TIMEOUT_MAX))):
            return BackwardTimeout(
                f"the optimizer step has taken over {limit_s:.3g} s; check it and the task for hangs"
            )
        self._changing.release()
        return self._error

    def finish(self) -> BaseException | None:
        """Drop the gradients of an open step. Return the error of this member's gradient, if one has failed."""
        self.votes.drop(keep=set())
        if (failed := self.votes.failed) is not None:
            self.metrics[FAILED_BLOCK] = float(failed.batch)
        return failed.error if failed else None

    def encode_report(self) -> bytes:
        """Return the report of the latest lease; empty if it did not begin or an optimizer step failed."""
        if self._plan is None or FAILED_STEP in self.metrics:
            return b""
        report = self._plan.close()
        report.times = self._times.finish(report.state.step, self.votes.voted_s - self._started_s, self._running_s)
        return encode_message(report)

    @contextmanager
    def _change(self) -> Iterator[None]:
        with self._changing:
            if self._closed:
                raise ExchangeAborted("the process group is closed")
            try:
                yield
            except BaseException as error:
                self._error = error
                raise

    def _take_step(self, plan: LeaseSteps, quorum: GroupQuorum, busy: set[str]) -> bool:
        votes, state, collective, members = self.votes, plan.state, plan.collective, plan.terms.members
        with self._change():
            votes.open_step(state.step + 1)
            votes.hang_s = collective.get_hang_s(state.exchange.longest_s)
            votes.stopping = votes.opened_s + state.exchange.round_s - self._started_s >= plan.terms.seconds
            votes.stopping |= self._is_cancelled()
            plan.open_step(busy)
            self._start_gradients(plan, plan.jobs)
        active = len({job.worker for job in plan.jobs.values()})
        decision, reduced = self._decide(plan, quorum, active), dict[str, float]()
        backups = frozenset(map(members.index, set(decision.backups).intersection(members)))
        deadline_s = inf if decision.deadline_s is None else decision.deadline_s
        counted = votes.reduce(
            Rule(decision.wait_for, deadline_s, max(decision.at_least, 1), backups, not decision.strict),
            active,
            partial(self._average, plan, reduced),
            skips_stalled=collective.skips_stalled,
            confirms=self._operations.confirms,
            replace=partial(self._reassign, plan) if plan.settings.shared else None,
        )
        if counted:
            with self._change():
                retries = {gradient.batch for _, gradient in counted} & state.blocks.discarded.keys()
                self._step(plan, counted, reduced)
                self._record_round(plan, decision, counted)
                self._record_gradients(plan, quorum, counted, retries)
        return bool(counted)

    def _start_gradients(self, plan: LeaseSteps, blocks: Iterable[int]) -> None:
        worker = plan.terms.members[self._group.rank]
        for block in (block for block in blocks if plan.jobs[block].worker == worker):
            params, late = plan.describe_gradient(block), plan.settings.late
            work = Work(plan.jobs[block].id, plan.state.step + 1, "gradient", self._work.inputs, params, late=late)
            self._operations.compute(work, self.votes.add(block, is_retry=RETRY in params))

    def _reassign(self, plan: LeaseSteps) -> None:
        ballots = dict(zip(plan.terms.members, self.votes.ballots, strict=True))
        ready = {gradient.batch for ballot in ballots.values() for gradient in ballot.ready}
        stalled = {worker for worker, ballot in ballots.items() if ballot.pending}
        others = [worker for worker, ballot in ballots.items() if not (ballot.pending or ballot.behind)]
        with self._change():
            self._start_gradients(plan, plan.reassign(ready, stalled, others or list(ballots)))

    def _decide(self, plan: LeaseSteps, quorum: GroupQuorum, active: int) -> Decision:
        """Consult the quorum while the gradients are being computed."""
        votes, state, name = self.votes, plan.state, plan.collective.quorum
        if name in FIXED_QUORUMS:
            return quorum.decide(state.step + 1, active, (), {})
        if votes.ballots and (decision := quorum.recall(state.step + 1, active, votes.ballots[0].note)):
            return decision
        votes.note = self._note
        # A first step's deadline depends on its first result, and the other quorums expect one.
        votes.poll(int(name != "dynamic" or not self._has_stepped))
        signals: dict[str, float] = {}
        if self._note:
            notes, self._note, (gradients, metrics) = [ballot.note for ballot in votes.ballots], {}, self._last
            quorum.advance(notes[0]["met_s"], notes[0]["tail_s"])
            metrics = step_replay_log.combine_statistics({**metrics, **notes[0]}, notes)
            if "effective_learning_rate" in metrics and metrics["learning_rate"]:
                self._lr_ratio = metrics["effective_learning_rate"] / metrics["learning_rate"]
            signals = compute_signals(
                replace(state, gradients=gradients, lr_ratio=self._lr_ratio), plan.settings, metrics
            )
            signals |= {key: notes[0][key] for key in ("remaining_ratio", "exchange_s") if key in notes[0]}
        with self._change():
            self._record_late(quorum)
        decision = quorum.decide(state.step + 1, active, votes.ballots, signals)
        votes.note = quorum.validity if name == "dynamic" and plan.settings.waits_for_retries else {}
        return decision

    def _make_work(self, plan: LeaseSteps, kind: str, params: Mapping[str, Json]) -> Work:
        common = {name: self._work.params[name] for name in ("model", "timeout_s")}
        return Work(self._work.id, plan.state.step + 1, kind, {}, {**common, **params, "version": plan.state.step})

    def _average(self, plan: LeaseSteps, reduced: dict[str, float], counted: Counted) -> None:
        state, collective = plan.state, plan.collective
        samples = [gradient.metrics["samples"] for _, gradient in counted]
        weights = [gradient.metrics.get("weight", gradient.metrics["samples"]) for _, gradient in counted]
        own = {position: gradient for position, (rank, gradient) in enumerate(counted) if rank == self._group.rank}
        params: dict[str, Json] = {"samples": samples, "weights": weights if any(weights) else samples}
        params |= {"dtype": collective.dtype, "own": [[at, plan.jobs[item.batch].id] for at, item in own.items()]}
        may_stall = collective.skips_stalled and self._has_stepped and state.exchange.overlaps and len(counted) > 1
        for gradient in own.values() if may_stall else ():
            if gradient.batch not in state.blocks.discarded:
                params["stall_s"] = step_replay_log.choose_stall_s(
                    state.exchange, gradient.ready_s - gradient.started_s
                )
        reduced |= self._operations.reduce(self._make_work(plan, "reduce", params))
        self.votes.checksum = reduced.get("checksum")

    def _step(self, plan: LeaseSteps, counted: Counted, reduced: Mapping[str, float]) -> None:
        votes, state = self.votes, plan.state
        plan.report.reduce_s.append(perf_counter() - votes.met_s)
        plan.report.ranks = int(counted[0][1].metrics.get(RANKS, 0))
        self.metrics[FAILED_STEP] = state.step + 1.0
        missed = {plan.terms.members[rank] for rank in votes.missed}
        step = plan.commit(((gradient.batch, gradient.metrics) for _, gradient in counted), missed)
        for rank in sorted(votes.stalled):
            plan.record_stall(plan.terms.members[rank])
        assert step.params is not None
        step.params["mean_norm2"], state.exchange.gradient_bytes = reduced.get("mean_norm2"), reduced["gradient_bytes"]
        params = {**step.params, "rank": self._group.rank, "size": self._group.size, "inner": []}
        metrics = dict(self._operations.step(self._make_work(plan, "step", params)))
        votes.checksum = None if self._operations.confirms else metrics["checksum"]
        if not self._operations.confirms and plan.report.steps:  # this step's votes have confirmed it
            plan.report.steps[-1].checksum = self._last[1]["checksum"]
        elif self._operations.confirms:
            step.checksum = metrics["checksum"]
        self._note = {name: metrics.pop(name) for name in SLICED if name in metrics}
        self._last, self._has_stepped = (state.gradients, metrics), True
        plan.finish_step(step, metrics)
        del self.metrics[FAILED_STEP]
        self.metrics[STEPS] += 1

    def _record_round(self, plan: LeaseSteps, decision: Decision, counted: Counted) -> None:
        exchange, step, present = plan.state.exchange, plan.state.step, len(plan.jobs)
        opened_s, met_s, closed_s = (
            s - self._started_s for s in (self.votes.opened_s, self.votes.met_s, perf_counter())
        )
        exchange.round_started_s, exchange.quorum_met_s, exchange.now_s = opened_s, met_s, closed_s
        exchange.longest_s = max(exchange.longest_s, closed_s - opened_s)
        exchange.backward_s = [item.metrics["backward_s"] for _, item in counted if "backward_s" in item.metrics]
        forward_s = fmean([gradient.ready_s - gradient.started_s for _, gradient in counted])
        self._note |= step_replay_log.time_round(exchange, forward_s, decays=True)
        self._note |= {"met_s": met_s - opened_s, "tail_s": closed_s - met_s}
        decision = decision._replace(
            wait_for=present if plan.settings.shared else decision.wait_for,  # the votes count members, not gradients
            deadline_s=None if decision.deadline_s is None else opened_s + decision.deadline_s,
        )
        plan.report.decided.append(DecisionRecord(step, present, present, len(counted), decision))
        plan.report.closed.append(
            ClosedRound(step, opened_s, met_s, closed_s, decision.wait_for, present, present, len(counted))
        )

    def _record_gradients(self, plan: LeaseSteps, quorum: GroupQuorum, counted: Counted, retries: set[int]) -> None:
        votes, opened_s = self.votes, self.votes.opened_s - self._started_s
        if plan.collective.quorum not in FIXED_QUORUMS:
            quorum.record_step(plan.state.step, counted, retries)
        self._record_late(quorum)
        for rank, gradient in counted:
            self._times.add(
                rank, gradient, opened_s + gradient.ready_s, is_late=False, is_retry=gradient.batch in retries
            )
            if plan.settings.shared:
                plan.state.exchange.gradient_s[plan.terms.members[rank]] = gradient.ready_s - gradient.started_s
            if rank == self._group.rank:
                self._count_own(gradient.ready_s - gradient.started_s)
        ballots = enumerate(votes.ballots)
        self._running_s = {rank: ballot.busy_s for rank, ballot in ballots if ballot.behind or ballot.pending}

    def _record_late(self, quorum: GroupQuorum) -> None:
        late, self.votes.late = self.votes.late, []
        for rank, gradient in late:
            quorum.record(rank, gradient, is_late=True)
            self._times.add(rank, gradient, self.votes.voted_s - self._started_s, is_late=True)
            if rank == self._group.rank and gradient.metrics:
                self._count_own(gradient.ready_s - gradient.started_s)

    def _count_own(self, duration_s: float) -> None:
        self.metrics[GRADIENTS_DONE] = self.metrics.get(GRADIENTS_DONE, 0.0) + 1
        self.metrics[FASTEST] = min(self.metrics.get(FASTEST, inf), duration_s)


def repeat_lease(work: Work, execute: Execute, values: Values) -> Mapping[str, Ref]:
    """Compute the replica after a lease from the one before it, one gradient at a time. Return its references."""
    report, ids = decode_report(b64decode(str(work.params[REPORT]))), count((work.id + 1) << ID_BITS)
    common = {name: ref for name, ref in work.inputs.items() if not is_resident(ref)}
    replica = {name: work.inputs[name] for name in ("weights", "state")}
    ranks: dict[str, Any] = {RANKS: report.ranks} if report.ranks else {}
    for step, row in zip(report.steps, report.rows, strict=True):
        inputs = dict(replica)
        for position, params in enumerate(step.describe_gradients(report.state.blocks.per_epoch)):
            gradient = Work(next(ids), row.step, "gradient", {**common, "weights": replica["weights"]}, params | ranks)
            inputs[f"gradient.{position}"] = execute(gradient)[0]["gradient"]
        work_id = work.id if step is report.steps[-1] else next(ids)
        outputs, _ = execute(
            Work(work_id, row.step, "step", inputs, {**(step.params or {}), "model": work.params["model"]})
        )
        values.release(set(inputs.values()) - set(work.inputs.values()))
        replica = {name.rpartition("_")[2]: ref for name, ref in outputs.items()}
    return replica

"""A virtual pool whose workers accept leases, as worker processes do."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Container, Sequence
from dataclasses import dataclass, field
from functools import partial
from math import inf
from typing import cast

from ripieno.orchestrator.engine.core.messages import (
    CONTROL,
    JOIN,
    LEASE,
    RECEIVE,
    TERMS,
    Assignment,
    Cause,
    Event,
    Left,
    Result,
    make_resident_ref,
)
from ripieno.orchestrator.engine.worker_pools.executor_interface import Execute
from ripieno.orchestrator.engine.worker_pools.latency_models import Latency, hash_to_uniform
from ripieno.orchestrator.engine.worker_pools.simulated_pool import (
    LOST,
    Crash,
    Faults,
    Key,
    Reply,
    Scheduled,
    VirtualPool,
)
from ripieno.orchestrator.runs.simulation.virtual_lease import (
    BACKWARD_SHARE,
    Cluster,
    Ending,
    StepFaults,
    Store,
    VirtualLease,
)
from ripieno.orchestrator.runs.simulation.virtual_votes import VirtualMember, VirtualVotes
from ripieno.orchestrator.train.strategy.lease_messages import decode_terms
from ripieno.orchestrator.train.strategy.lease_steps import GroupHistory, LeaseSteps


@dataclass(frozen=True, slots=True)
class LeaseReply(Reply):
    """A member's scheduled answer to a lease, or to the request for its report."""

    ending: Ending = field(kw_only=True)
    reports: bool = field(kw_only=True)


class LeasingPool(VirtualPool):
    """A `VirtualPool` that runs leases. The plain one does not, so that replays keep their protocol.

    A step's sum takes the latency of the kind "reduce" after the counted gradients have ended, and its optimizer step
    that of "step".

    Args:
        values: The store that `execute` uses.
        confirms: The weights are on accelerators; see `Operations.confirms`.
        backward_share: The fraction of a gradient's time that can overlap with the sum.
        gradient_bytes: Replaces the size that `execute` reports for a loaded replica.
        shares_replica: Sum and step once for all members, which is faster but cannot find replicas that differ.
        lease_steps: Replaces the time limit of a lease of several members. Their steps outlive any one of them, so the
            length of their leases changes only the cost of simulating them.
        holds_slots: A worker's slot is free only once its dropped gradient has ended, which costs an event batch each.
            Its next gradient waits for that end in any case.
    """

    def __init__(
        self,
        workers: int,
        execute: Execute,
        values: Store,
        *,
        seed: int = 0,
        latency: Latency | None = None,
        faults: Faults | None = None,
        step_faults: StepFaults | None = None,
        confirms: bool = False,
        backward_share: float = BACKWARD_SHARE,
        gradient_bytes: float | None = None,
        shares_replica: bool = False,
        lease_steps: int | None = None,
        holds_slots: bool = True,
    ) -> None:
        super().__init__(workers, execute, seed=seed, latency=latency, faults=faults)
        self._values = values
        self._step_faults = step_faults or StepFaults()
        self._confirms = confirms
        self._backward_share = backward_share
        self._shares_replica = shares_replica
        self._lease_steps = lease_steps
        self._holds_slots = holds_slots
        self._added_metrics = {JOIN: {LEASE: 1.0}}  # by kind
        if gradient_bytes is not None:
            self._added_metrics["load"] = {"gradient_bytes": gradient_bytes}
        self._members: dict[str, VirtualMember] = {}
        self._endings: dict[str, Ending] = {}  # of each worker's latest lease
        self._group: tuple[VirtualVotes, GroupHistory] | None = None
        self._queued: Sequence[Assignment] = ()  # a lease that has not begun
        self._ahead: set[Key] = set()  # the control work that its members do first
        self._cancelled: set[int] = set()
        self._losses_s: dict[str, list[float]] = {}  # the times at which each worker is known to leave, in order
        for time_s, worker in sorted(self._faults.leaves):
            self._losses_s.setdefault(worker, []).append(time_s)

    def submit(self, assignments: Sequence[Assignment]) -> None:
        leases: list[Assignment] = []
        others: list[Assignment] = []
        for assignment in assignments:
            work, worker, attempt = assignment
            if work.kind == "connect":
                self._group = None
            if work.kind not in (LEASE, RECEIVE):
                others.append(assignment)
                continue
            self._outstanding[work.id, attempt] = assignment
            if work.kind == RECEIVE:  # it waits for a dropped gradient
                free_s = self._get_member(worker).free_s if self._holds_slots else 0.0
                self._push(max(self._now_s, free_s), Reply(assignment, self._now_s))
            elif "reports" in work.params:
                ending = self._endings[worker]._replace(failure=None, metrics={})
                self._reply(assignment, self._now_s, self._now_s, ending, reports=True)
            else:
                leases.append(assignment)
        super().submit(others)
        if leases:
            members = {assignment.worker for assignment in leases}
            self._queued = leases
            self._ahead = {key for key, item in self._outstanding.items() if _is_ahead(item, members)}
            self._begin_if_free()

    def cancel(self, work_ids: Sequence[int]) -> None:
        leases = {work.id for work, _, _ in self._outstanding.values() if work.kind == LEASE} if work_ids else set()
        self._cancelled |= leases.intersection(work_ids)
        super().cancel([work_id for work_id in work_ids if work_id not in leases])

    def _get_member(self, worker: str) -> VirtualMember:
        return self._members.setdefault(worker, VirtualMember())

    def _begin_if_free(self) -> None:
        if not self._queued or not self._outstanding.keys().isdisjoint(self._ahead):
            return
        assignments = self._queued
        self._queued = ()
        terms = decode_terms(cast(bytes, assignments[0].work.params[TERMS]))
        if self._lease_steps is not None and len(terms.members) > 1:
            terms.seconds = inf
            terms.steps = min(terms.steps, self._lease_steps)
        if self._group is None:
            members = [
                VirtualMember(inherited=self._get_member(worker).list_running(self._now_s)) for worker in terms.members
            ]
            self._members.update(zip(terms.members, members, strict=True))
            self._group = VirtualVotes(members), GroupHistory()
        votes, history = self._group
        votes.now_s = votes.voted_s = self._now_s
        votes.broken_s = min(map(self._find_next_loss_s, terms.members))
        cluster = Cluster(
            self._execute,
            self._values,
            self._seed,
            self._latency,
            self._faults,
            self._step_faults,
            self._confirms,
            self._crash,
            self._backward_share,
            self._shares_replica,
        )
        plan = LeaseSteps(terms, history, self._now_s)
        lease = VirtualLease(cluster, [assignment.work for assignment in assignments], plan, votes)
        self._push(self._now_s, partial(self._continue, lease, assignments, self._now_s))

    def _continue(self, lease: VirtualLease, assignments: Sequence[Assignment], started_s: float) -> None:
        """Take the lease's next step, and schedule either the one after it or the answers."""
        if any((work.id, attempt) not in self._outstanding for work, _, attempt in assignments):
            lease.votes.broken_s = self._now_s
        lease.take_step(is_cancelled=assignments[0].work.id in self._cancelled)
        if len(lease.endings) < len(assignments):
            self._push(lease.votes.now_s, partial(self._continue, lease, assignments, started_s))
            return
        self._cancelled.clear()
        for rank, assignment in enumerate(assignments):
            ending = self._endings[assignment.worker] = lease.endings[rank]
            self._reply(assignment, started_s, lease.votes.now_s, ending, reports=rank == 0)
            if ending.failure is not None and ending.failure.cause is Cause.TIMEOUT:  # the pool restarts a hung worker
                self._crash(assignment.worker, lease.votes.now_s)

    def _reply(self, assignment: Assignment, started_s: float, time_s: float, ending: Ending, *, reports: bool) -> None:
        faults = self._faults
        lost = max(faults.lost, self._step_faults.lost_report if reports else 0.0)
        if lost and hash_to_uniform(self._seed, assignment.work.id, assignment.attempt, 4) < lost:
            self._push(time_s + faults.lost_after_s, Reply(assignment, started_s, LOST))
        else:
            self._push(time_s, LeaseReply(assignment, started_s, ending=ending, reports=reports))

    def _crash(self, worker: str, time_s: float) -> None:
        self._push(time_s, Crash(worker))
        self._losses_s[worker] = sorted([*self._losses_s.get(worker, ()), time_s])

    def _find_next_loss_s(self, worker: str) -> float:
        times_s = self._losses_s.get(worker, [])
        index = bisect_right(times_s, self._now_s)  # a worker that has left just now may be back already
        return times_s[index] if index < len(times_s) else inf

    def _process_scheduled(self, due: Scheduled, events: list[Event]) -> None:
        super()._process_scheduled(due, events)
        if events and isinstance(events[-1], Left):
            self._members.pop(events[-1].worker, None)
        self._begin_if_free()

    def _answer(self, due: Reply) -> Result:
        if not isinstance(due, LeaseReply):
            result = super()._answer(due)
            added = self._added_metrics.get(due.assignment.work.kind)
            return result._replace(metrics={**result.metrics, **added}) if added and result.failure is None else result
        work, worker, attempt = due.assignment
        ending = due.ending
        outputs = {}
        if due.reports:  # the engine names the replica after the work that reported it
            outputs = {part: make_resident_ref(work.id, part) for part in ending.replica}
            for part, ref in outputs.items():
                self._values.put(ref, ending.replica[part])
        computed_s = self._now_s - due.dispatched_s
        report = ending.report if due.reports else b""
        return Result(
            work.id, attempt, worker, outputs, ending.metrics, computed_s, self._now_s, ending.failure, report
        )


def _is_ahead(assignment: Assignment, members: Container[str]) -> bool:
    work, worker, _ = assignment
    return work.counts in CONTROL and work.kind != LEASE and worker in members

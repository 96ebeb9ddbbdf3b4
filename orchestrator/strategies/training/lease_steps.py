"""The steps of a lease. Every member runs a copy of this strategy on the same votes, so all copies stay equal."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from itertools import cycle
from typing import NamedTuple

from ripieno.orchestrator.core.event_and_action_types import (
    NONE,
    RETRY,
    Json,
    make_resident_ref,
)
from ripieno.orchestrator.strategies.training import worker_requests
from ripieno.orchestrator.strategies.training.all_reduce_pending_gradients import ReplicaGradients
from ripieno.orchestrator.strategies.training.all_reduce_state import UNKNOWN_CHECKSUM, LoggedStep
from ripieno.orchestrator.strategies.training.lease_messages import ID_BITS, Report, Terms
from ripieno.orchestrator.strategies.training.training_state import Gradient

PER_GRADIENT = ("epoch", "block", "chance", "upcoming", RETRY)


class Job(NamedTuple):
    """A gradient to compute. It may overlap with the all-reduce if it is its worker's last one."""

    id: int
    worker: str
    is_last: bool = True
    upcoming: Sequence[int] = ()


class LeaseSteps(ReplicaGradients):
    """Deals the batches of each step and accounts for those that were counted.

    Attributes:
        jobs: The gradients of the open step, by block.
        report: The steps so far.
    """

    def __init__(self, terms: Terms) -> None:
        super().__init__(terms.settings, terms.collective)
        self.terms, self.state, self.report = terms, terms.state, Report(terms.state)
        self.jobs: dict[int, Job] = {}
        self._weights = make_resident_ref(self.state.next_id, "weights")
        self.state.next_id = (self.state.next_id + 1) << ID_BITS

    def open_step(self, busy: Collection[str]) -> None:
        """Assign the next step's blocks. `busy` members are still computing a dropped gradient."""
        state, members = self.state, self.terms.members
        self.jobs = {}
        if self.settings.shared is not None:
            free = [worker for worker in members if worker not in busy] or members
            for worker, is_last, upcoming in self._divide_global_batch(self.settings.shared, free):
                self._add(state.blocks.take(state.next_id)[0].first, worker, is_last, upcoming)
            return
        for worker in self._deal(sorted(members, key=lambda name: name not in state.in_time)):
            if self._needs_blocks:
                self._add(state.blocks.take_queued(state.next_id, worker)[0].first, worker)
            else:
                state.blocks.release_queues([worker])

    def reassign(self, ready: Collection[int], stalled: Collection[str], others: Sequence[str]) -> list[int]:
        """Give the blocks that the stalled members have not finished to the others, and return those blocks."""
        in_flight = self.state.blocks.in_flight
        blocks = [block for block, job in self.jobs.items() if job.worker in stalled and block not in ready]
        for block, worker in zip(blocks, cycle(others)):
            in_flight[self.state.next_id] = in_flight.pop(self.jobs[block].id)
            self._add(block, worker, is_last=False)
        return blocks

    def _add(self, block: int, worker: str, is_last: bool = True, upcoming: Sequence[int] = ()) -> None:
        self.jobs[block] = Job(self.state.next_id, worker, is_last, upcoming)
        self.state.next_id += 1

    def describe_gradient(self, block: int) -> dict[str, Json]:
        """Return the parameters of the work that computes a block of the open step."""
        state, job = self.state, self.jobs[block]
        overlap = job.is_last and self._may_overlap(job.worker, len(self.terms.members))
        params = self._describe_gradient(job.worker, state.blocks.in_flight[job.id], overlap)
        return params | (
            {"upcoming": [divmod(b, state.blocks.per_epoch) for b in job.upcoming]} if job.upcoming else {}
        )

    def commit(self, counted: Iterable[tuple[int, Mapping[str, float]]], missed: Collection[str]) -> LoggedStep:
        """Use the counted blocks, given with their metrics, and return the step. `missed` members were too late."""
        state, jobs, by_block = self.state, self.jobs, dict(counted)
        template = self.describe_gradient(next(iter(by_block)))
        state.gradients = [
            Gradient.from_metrics(jobs[block].id, jobs[block].worker, NONE, metrics, state.scale.scale)
            for block, metrics in by_block.items()
        ]
        state.in_time = dict.fromkeys(gradient.worker for gradient in state.gradients)
        state.suspects = {worker: None for worker in state.suspects if worker not in state.in_time}
        state.requested = dict.fromkeys(job.worker for job in jobs.values())
        for block, job in jobs.items():
            if block not in by_block and job.worker not in missed:  # it was not begun, or it failed
                state.blocks.release(job.id)
        self._use_blocks()
        lawa = self._lawa_due(step=state.step + 1)
        params = {**worker_requests.describe_replica_step(self.settings, state, lawa), "gradients": []}
        shared = {name: value for name, value in template.items() if name not in PER_GRADIENT}
        return LoggedStep([], params, UNKNOWN_CHECKSUM, blocks=list(by_block), gradient=shared)

    def record_stall(self, worker: str) -> None:
        """Note that the committed step has left out a gradient whose backward pass stalled."""
        self._membership.warn(f"{worker} is skipped in step {self.state.step + 1}: its backward pass has stalled")
        if not self.settings.waits_for_retries:  # in case the batch is the cause, count only whole passes for a step
            self.state.suspects |= dict.fromkeys(self.terms.members)

    def finish_step(self, step: LoggedStep, metrics: Mapping[str, float]) -> None:
        """Record that the optimizer has taken a committed step."""
        self.report.steps.append(step)
        self.report.rows.append(self._advance(step.name_outputs(self._weights), metrics))
        self._publish()

    @property
    def needs_engine(self) -> bool:
        """True if the lease must end after the latest step."""
        state = self.state
        return (
            len(self.report.steps) >= self.terms.steps
            or self._checkpoint_due
            or state.due(self.settings.evaluate_every, state.evaluations, state.step)
            or self._evaluations.is_training_over
            or self._is_audit_due
        )

    def close(self) -> Report:
        """Take back the blocks of a step that was not committed, and return the report."""
        blocks = self.state.blocks
        for job in self.jobs.values():
            if job.id in blocks.in_flight:
                blocks.release(job.id, job.worker)
        self.report.blocks = {job.worker: block for block, job in self.jobs.items()}
        return self.report

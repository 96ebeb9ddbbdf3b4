"""The detection of growing jobs that each hold what another run waits for."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from ripieno.orchestrator.controller.node_pools import get_resource_kind
from ripieno.orchestrator.controller.ray_job_growth.job_views import ClusterView, JobView
from ripieno.orchestrator.controller.run_queue import Entry, has_allocation

PASSED_OVER_S = 20.0
"""A run that has waited this long although it fits is held back by the policy, for a run ahead of it."""


class Deadlock(NamedTuple):
    """The job that must return to the queue, and the job or run for which it does."""

    victim: JobView
    winner: str


def find_deadlock(jobs: Sequence[JobView], cluster: ClusterView, now_s: float) -> Deadlock | None:
    """Choose the youngest job in the way of the oldest, among those that could not go on if all other runs ended."""
    stuck = [job for job in jobs if job.report.is_stalled and job.waiting]
    holders = [entry for entry in cluster.entries if has_allocation(entry)] if stuck else []

    def fits(job: JobView, others: Sequence[JobView]) -> bool:
        return any(cluster.fits_beside(job.entry, entry, _list_holders(others)) for entry in job.waiting)

    def is_passed_over(job: JobView, entry: Entry) -> bool:
        """Return whether a run waits behind another, although no run that could end holds that resource."""
        is_old = now_s > entry.since_s + PASSED_OVER_S
        of_stuck = {holder.run for holder in _list_holders(stuck)}
        may_change = any(holder.run not in of_stuck for holder in _select_like(entry, holders))
        return is_old and not may_change and cluster.fits_now(job.entry, entry, holders)

    def can_go_on(job: JobView) -> bool:
        return fits(job, stuck) and not all(is_passed_over(job, entry) for entry in job.waiting)

    while free := {job.entry.run for job in stuck if can_go_on(job)}:
        stuck = [job for job in stuck if job.entry.run not in free]
    stuck.sort(key=lambda job: (-job.entry.priority, job.entry.submitted_s))
    for position, winner in enumerate(stuck):
        for kept in () if fits(winner, stuck) else reversed(range(position + 1, len(stuck))):
            if fits(winner, stuck[:kept]):
                return Deadlock(stuck[kept], winner.entry.run)
    for job in reversed(stuck):
        for entry in job.waiting if fits(job, stuck) else ():
            if _select_like(entry, job.holders) and (ahead := _find_run_ahead(job, entry, cluster, holders)):
                return Deadlock(job, ahead.joins or ahead.run)
    return None


def _find_run_ahead(job: JobView, entry: Entry, cluster: ClusterView, holders: Sequence[Entry]) -> Entry | None:
    """Return the first waiting run that needs more than is free, and no more than the pool has."""
    room = cluster.find_room(job.entry, entry.kind, holders)
    waiting = (other for other in _select_like(entry, cluster.entries) if not has_allocation(other))
    lacking = (other for other in waiting if 0 < other.amount(other.least) - room.count_free() <= room.count_held())
    others = (other for other in lacking if other.joins != job.entry.run)
    return min(others, key=lambda other: (-other.priority, other.since_s), default=None)


def _list_holders(jobs: Sequence[JobView]) -> list[Entry]:
    return [entry for job in jobs for entry in job.holders]


def _select_like(entry: Entry, others: Sequence[Entry]) -> list[Entry]:
    return [other for other in others if get_resource_kind(other.kind) == get_resource_kind(entry.kind)]

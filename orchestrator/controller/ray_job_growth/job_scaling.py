"""The runs that one job needs for its demand, given the cluster and the other runs."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from math import inf

from ripieno.cluster.launchers import ResourceRequest
from ripieno.cluster.launchers.ray_reservations_and_actors import describe_bundles
from ripieno.orchestrator.controller.node_pools import describe_pool, get_resource_kind
from ripieno.orchestrator.controller.ray_job_growth.job_views import ClusterView, JobView
from ripieno.orchestrator.controller.ray_job_growth.node_planning import (
    divide_requested_sizes,
    plan_free_nodes,
    plan_waiting_nodes,
    plan_whole_size,
)
from ripieno.orchestrator.controller.ray_job_growth.node_room import Room
from ripieno.orchestrator.controller.ray_job_growth.node_runs import add_nodes, is_fixed, withdraw
from ripieno.orchestrator.controller.ray_job_growth.node_sizes import NodeSize, list_divisions, read_size
from ripieno.orchestrator.controller.run_accounting import count_allocated
from ripieno.orchestrator.controller.run_queue import Queue, has_allocation
from ripieno.orchestrator.scripts.ray_jobs.job_report import Demand

REPLAN_S = 5.0
"""Time for which a waiting run is kept although other nodes would suit its job better."""


class JobScaling:
    """The changes for one job in one pass. Methods raise QueueUnusable or OSError."""

    def __init__(self, queue: Queue, job: JobView, cluster: ClusterView, now_s: float) -> None:
        self._queue = queue
        self._job = job
        self._cluster = cluster
        self._now_s = now_s

    def scale(self) -> str:
        """Queue the nodes that the job lacks, and withdraw those that it does not. Return what it waits for, or ""."""
        demands = self._job.group_demands()
        selectors = dict.fromkeys([*demands, *(entry.kind for entry in self._job.waiting)])
        lacks = {selector: self._scale_pools(selector, demands.get(selector, ())) for selector in selectors}
        return "; ".join(f"{describe_pool(selector)}: {why}" for selector, why in lacks.items() if why)

    def fix_size(self) -> None:
        """Make all that the job holds and waits for the size of its next starts, as far as that can be granted."""
        job = self._job
        fixed = {entry.kind for entry in job.waiting if is_fixed(entry)}
        for selector, demands in job.group_demands().items():
            if selector in fixed or not self._may_grow(selector):
                continue
            held = [entry for entry in job.holders[1:] if entry.kind == selector]
            room = self._cluster.find_room(job.entry, selector, [job.entry])
            can_wait = partial(self._cluster.could_grant, room, selector)
            divided = [*divide_requested_sizes(demands, can_wait)]
            if size := plan_whole_size([*map(read_size, held)], divided, can_wait):
                self._add(selector, size, room, fixed=True)
                for entry in filter(is_fixed, held):
                    withdraw(self._queue, entry, self._now_s)

    def _scale_pools(self, selector: str, demands: Sequence[Demand]) -> str:
        job, cluster = self._job, self._cluster
        if not self._may_grow(selector):
            return f"it has all that it declared. Declare more {get_resource_kind(selector).lower()}s, or none"
        if job.is_changing(selector):
            return ""
        own_room = cluster.find_room(job.entry, selector, job.holders)
        can_wait = partial(cluster.could_grant, own_room, selector)
        waiting = [entry for entry in job.waiting if entry.kind == selector]
        for entry in waiting:
            if can_wait(read_size(entry)) if is_fixed(entry) else demands and self._now_s < entry.since_s + REPLAN_S:
                return entry.why
        demands = [*divide_requested_sizes(demands, can_wait)]
        sizes = self._plan_free_nodes(selector, demands) or [*filter(None, [plan_waiting_nodes(demands, can_wait)])]
        why = "" if sizes or not demands else _explain_excess(job.entry.account, demands[0], own_room)
        for entry in waiting:
            if (size := read_size(entry)) in sizes and not is_fixed(entry):
                sizes.remove(size)
                why = entry.why
            else:
                withdraw(self._queue, entry, self._now_s)
        for size in sizes:
            self._add(selector, size, own_room)
        return why

    def _plan_free_nodes(self, selector: str, demands: Sequence[Demand]) -> list[NodeSize]:
        """Take what is free. While other accounts wait, the scheduler grants what exceeds the share piece by piece."""
        job, cluster = self._job, self._cluster
        room = cluster.find_room(job.entry, selector, [*filter(has_allocation, cluster.entries)])
        rivals = [entry for entry in cluster.entries if get_resource_kind(entry.kind) == room.kind]
        most = inf
        if any(entry.account != job.entry.account and not has_allocation(entry) for entry in rivals):
            accounts = {job.entry.account, *(entry.account for entry in rivals)}
            shares = {account: cluster.limits.get(account).share for account in accounts}
            own = sum(count_allocated(entry) for entry in rivals if entry.account == job.entry.account)
            most = (room.count_free() + room.count_held()) * shares[job.entry.account] / sum(shares.values()) - own
        room.keep_cpus_for_gpus()
        return plan_free_nodes(demands, room, most, sum(entry.kind == selector for entry in job.holders[1:]))

    def _add(self, selector: str, size: NodeSize, room: Room, *, fixed: bool = False) -> None:
        cpus = room.count_free() if self._cluster.is_local else inf
        add_nodes(self._queue, self._job.entry, selector, size, self._now_s, fixed=fixed, cpus=cpus)

    def _may_grow(self, selector: str) -> bool:
        return get_resource_kind(selector).lower() in ((self._job.entry.ray_job or {}).get("grows") or ())


def _explain_excess(account: str, demand: Demand, room: Room) -> str:
    bundles = [ResourceRequest(bundle.cpu, bundle.gpu, {}, bundle.memory_gb) for bundle in demand.bundles]
    if list_divisions(demand.bundles, demand.is_spread)[0].amount > room.quota_left:
        obstacle = f"the quota of {account} is {room.quota:g}"
    else:
        obstacle = "the cluster cannot hold that"
    return f"it needs {describe_bundles(bundles)} beside what it has, but {obstacle}"

"""The room that a cluster and an account's quota have for a job's new nodes, beside some of the runs."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from math import inf

from ripieno.orchestrator.controller.node_pools import get_resource_kind, match_pools
from ripieno.orchestrator.controller.placement_tracking import subtract_placements
from ripieno.orchestrator.controller.ray_job_growth.node_sizes import NodeSize
from ripieno.orchestrator.controller.run_accounting import count_allocated
from ripieno.orchestrator.controller.run_queue import Entry
from ripieno.orchestrator.controller.scheduling.cluster_model import UNITS, Node, Shape, to_units
from ripieno.orchestrator.controller.scheduling.free_resources import FreeNode, FreeResources
from ripieno.orchestrator.controller.usage_and_quotas import Limits


class Room:
    """The free capacity for a job in the node pools that match `selector`, if only the `holders` stay allocated.

    Args:
        is_local: The controller uses its own machine, where CPUs keep no run with GPUs waiting.

    Attributes:
        quota: The most CPUs or GPUs that the job's account may hold.
        quota_left: The part of that which the holders leave.
    """

    def __init__(
        self, job: Entry, selector: str, nodes: Sequence[Node], holders: Sequence[Entry], limits: Limits, is_local: bool
    ) -> None:
        self.kind = kind = get_resource_kind(selector)
        self._is_local = is_local
        self._free = subtract_placements(FreeResources(nodes), holders)
        self._pools = match_pools(selector, sorted({pool for node in nodes for pool in (node.cpu_pool, node.gpu_pool)}))
        policy = limits.get(job.account)
        bounds = policy.get_quota(kind), None if job.preemptible else policy.get_guarantee(kind)
        self.quota = min((bound for bound in bounds if bound is not None), default=inf)
        own = (entry for entry in holders if entry.account == job.account and get_resource_kind(entry.kind) == kind)
        self.quota_left = self.quota - sum(map(count_allocated, own))

    def count_free(self) -> float:
        """Return the free CPUs or GPUs."""
        return sum(max(0, free.count_units(self.kind == "GPU")) for free in self._list_open()) / UNITS

    def count_held(self) -> float:
        """Return the CPUs or GPUs that are not free."""
        sizes = (free.node.gpu if self.kind == "GPU" else free.node.cpu for free in self._list_open())
        return sum(sizes) / UNITS - self.count_free()

    def holds(self, size: NodeSize) -> bool:
        return size.amount <= self.quota_left and bool(self._find_pool(size))

    def take(self, size: NodeSize) -> None:
        """Subtract nodes that fit."""
        self._free.extend(self._make_shape(size), self._find_pool(size), (), size.nodes, frozenset())
        self.quota_left -= size.amount

    def keep_cpus_for_gpus(self) -> None:
        """Take a CPU away for each free GPU, which no run could use without one."""
        if self.kind == "CPU" and not self._is_local:
            for free in self._list_open():
                free.cpu -= max(0, min(free.gpu, free.cpu - UNITS))

    def _list_open(self) -> Iterator[FreeNode]:
        return (free for pool in self._pools for free in self._free.list_open(pool))

    def _find_pool(self, size: NodeSize) -> str:
        shape = self._make_shape(size)
        return next((pool for pool in self._pools if self._free.can_start(shape, pool, size.nodes, frozenset())), "")

    def _make_shape(self, size: NodeSize) -> Shape:
        cpus = 0.0 if self._is_local and size.node.gpu else size.node.cpu
        return Shape(to_units(cpus), to_units(size.node.gpu), to_units(size.node.memory_gb))

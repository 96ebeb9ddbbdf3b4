"""Tracking and allocation of free GPUs."""

from __future__ import annotations

from collections.abc import Iterable
from heapq import heappop, heappush

from ripieno.orchestrator.scheduling.policy_interface import Gpus, State


class FreeGpus:
    """Free GPUs per node (`free`) and in total (`gpus`). Finding a node takes O(log nodes); ties go to the first."""

    def __init__(self, state: State, allocations: Iterable[Gpus]) -> None:
        self._node_size = state.gpus_per_node
        self.free = [self._node_size] * state.nodes
        for gpus in allocations:
            for node, count in gpus.items():
                self.free[node] -= count
        # A heap of nodes per number of free GPUs; stale entries are skipped.
        self._nodes_by_free: list[list[int]] = [[] for _ in range(self._node_size + 1)]
        for node, free in enumerate(self.free):
            self._nodes_by_free[free].append(node)
        self._count = [len(nodes) for nodes in self._nodes_by_free]
        self.gpus = sum(self.free)

    @property
    def empty_nodes(self) -> int:
        return self._count[self._node_size]

    def release(self, gpus: Gpus) -> None:
        for node, count in gpus.items():
            self._set(node, self.free[node] + count)

    def allocate_packed(self, size: int) -> Gpus | None:
        """Allocate on the fullest node that fits or, for a multi-node job, on empty nodes. None if impossible."""
        if size > self._node_size:
            return self._allocate_spread(size, self._node_size) if self.empty_nodes * self._node_size >= size else None
        for free in range(size, self._node_size + 1):
            if self._count[free]:
                node = self._choose_node(free)
                self._set(node, free - size)
                return {node: size}
        return None

    def spread(self, size: int) -> Gpus | None:
        """Allocate on the emptiest nodes. None if too few GPUs are free."""
        return self._allocate_spread(size, 1) if size <= self.gpus else None

    def _allocate_spread(self, size: int, minimum: int) -> Gpus:
        """Allocate on the emptiest nodes that have at least `minimum` free GPUs."""
        found: dict[int, int] = {}
        while size:
            free = next(free for free in range(self._node_size, minimum - 1, -1) if self._count[free])
            node = self._choose_node(free)
            found[node] = min(free, size)
            self._set(node, free - found[node])
            size -= found[node]
        return found

    def _choose_node(self, free: int) -> int:
        nodes = self._nodes_by_free[free]
        while self.free[nodes[0]] != free:
            heappop(nodes)
        return nodes[0]

    def _set(self, node: int, free: int) -> None:
        self._count[self.free[node]] -= 1
        self._count[free] += 1
        self.gpus += free - self.free[node]
        self.free[node] = free
        heappush(self._nodes_by_free[free], node)

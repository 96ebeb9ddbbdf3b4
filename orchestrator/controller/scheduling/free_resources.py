"""The free CPUs, GPUs and memory of each node, and the search for nodes on which bundles fit."""

from __future__ import annotations

from bisect import bisect_left, insort
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Sequence, Set
from itertools import count
from sys import maxsize
from typing import TypeAlias

from ripieno.orchestrator.controller.scheduling.cluster_model import (
    UNITS,
    Node,
    Run,
    Shape,
    Slot,
    Slots,
    has_aggregator,
)

SortKey: TypeAlias = tuple[int, int, int]
"""A node's rank, its free units, and its negated position among the nodes."""


class FreeNode:
    """The free units of one node, which are negative if it is overbooked.

    Attributes:
        gpu: Units of wholly unused GPUs. As in Ray, a fraction is on one GPU, which no whole request can use then.
        shared: The used units of each GPU that holds fractions.
    """

    __slots__ = ("cpu", "gpu", "memory", "node", "number", "shared")

    def __init__(self, node: Node, number: int) -> None:
        self.node = node
        self.number = number
        self.cpu = node.cpu
        self.gpu = node.gpu - node.gpu % UNITS
        self.memory = node.memory
        self.shared: dict[int, int] = {}

    def count_units(self, of_gpus: bool) -> int:
        """Return the free units of GPUs, including parts of shared ones, or of CPUs."""
        if not of_gpus:
            return self.cpu
        return self.gpu + UNITS * len(self.shared) - sum(self.shared.values()) if self.shared else self.gpu

    def count_bundles(self, shape: Shape, spare_cpu: int = 0) -> int:
        """Return the number of bundles that fit, while leaving `spare_cpu` units free."""
        bundles = maxsize
        if shape.gpu >= UNITS:
            bundles = self.gpu // shape.gpu
        elif shape.gpu:
            bundles = self.gpu // UNITS * (UNITS // shape.gpu)
            bundles += sum((UNITS - used) // shape.gpu for used in self.shared.values())
        if shape.cpu:
            bundles = min(bundles, (self.cpu - spare_cpu) // shape.cpu)
        if shape.memory:
            bundles = min(bundles, self.memory // shape.memory)
        return bundles if bundles > 0 else 0

    def choose_slot(self, shape: Shape) -> Slot:
        """Return the slot for a bundle that fits. Like Ray, put a fraction on the fullest GPU that has space."""
        if not 0 < shape.gpu < UNITS:
            return Slot(self.node.name)
        if fitting := [(-used, gpu) for gpu, used in self.shared.items() if used + shape.gpu <= UNITS]:
            return Slot(self.node.name, min(fitting)[1])
        return Slot(self.node.name, next(gpu for gpu in count(1) if gpu not in self.shared))

    def take(self, shape: Shape, slot: Slot, times: int = 1) -> None:
        """Subtract a slot's resources, or release them if `times` is negative."""
        if slot.is_aggregator:
            self.cpu -= times * shape.aggregator_cpu
            return
        self.cpu -= times * shape.cpu
        self.memory -= times * shape.memory
        if not slot.shared_gpu:
            self.gpu -= times * shape.gpu
            return
        gpus_before = len(self.shared)
        if used := self.shared.pop(slot.shared_gpu, 0) + times * shape.gpu:
            self.shared[slot.shared_gpu] = used
        self.gpu -= UNITS * (len(self.shared) - gpus_before)

    def is_overbooked_by(self, shape: Shape, slot: Slot) -> bool:
        """Return whether the node lacks a resource that this slot, which is already subtracted, uses."""
        if slot.is_aggregator:
            return self.cpu < 0
        lacks_gpu = self.gpu < 0 or self.shared.get(slot.shared_gpu, 0) > UNITS
        return bool((shape.gpu and lacks_gpu) or (shape.cpu and self.cpu < 0) or (shape.memory and self.memory < 0))


class FreeResources:
    """The free resources of a cluster.

    Attributes:
        nodes: All nodes by name.
    """

    def __init__(self, nodes: Iterable[Node]) -> None:
        self._listed = [FreeNode(node, number) for number, node in enumerate(nodes)]
        self.nodes = {free.node.name: free for free in self._listed}
        self._open = defaultdict[str, list[FreeNode]](list)
        for free in self._listed:
            if not free.node.is_cordoned:
                self._open[free.node.cpu_pool].append(free)
                self._open[free.node.gpu_pool].append(free)
        # One pool at a time is kept sorted. A node that changes is sorted again before the next search.
        self._sorted_pool: str | None = None
        self._sorted: list[SortKey] = []
        self._keys: dict[FreeNode, SortKey] = {}
        self._changed: set[FreeNode] = set()

    def list_open(self, pool: str, barred: Set[str] = frozenset()) -> list[FreeNode]:
        """Return the pool's nodes that are neither cordoned nor barred."""
        return [free for free in self._open[pool] if free.node.name not in barred]

    def take(self, shape: Shape, slots: Iterable[Slot], times: int = 1) -> None:
        """Subtract slots, whether they fit or not."""
        for slot in slots:
            free = self.nodes[slot.node]
            free.take(shape, slot, times)
            self._changed.add(free)

    def take_held(self, runs: Iterable[Run]) -> None:
        """Subtract the slots of many runs. Equal slots are subtracted together."""
        by_shape = defaultdict[Shape, list[Slot]](list)
        for run in runs:
            by_shape[run.shape] += run.slots
        for shape, slots in by_shape.items():
            for slot, times in Counter(slots).items():
                self.nodes[slot.node].take(shape, slot, times)
        self._sorted_pool = None

    def release(self, shape: Shape, slots: Iterable[Slot]) -> None:
        self.take(shape, slots, -1)

    def try_take(self, shape: Shape, slots: Sequence[Slot]) -> bool:
        """Subtract slots if all of them fit, and return whether they did."""
        self.take(shape, slots)
        if any(self.nodes[slot.node].is_overbooked_by(shape, slot) for slot in slots):
            self.release(shape, slots)
            return False
        return True

    def can_start(self, shape: Shape, pool: str, workers: int, barred: Set[str]) -> bool:
        """Return whether a run with this many workers fits. It is quick if the run is much smaller than the pool."""
        missing = workers * shape.hosts
        for free in self._open[pool]:
            if free.node.name not in barred and free.cpu >= shape.aggregator_cpu:
                missing -= free.count_bundles(shape, shape.aggregator_cpu)
                if missing <= 0:
                    return True
        return self.count_workers(shape, pool, barred) >= workers

    def count_workers(self, shape: Shape, pool: str, barred: Set[str] = frozenset()) -> int:
        """Return the most workers with which a run could start."""
        bundles = sum(free.count_bundles(shape) for free in self.list_open(pool, barred))
        if shape.aggregator_cpu:
            bundles -= min((lost for lost, _ in self._list_aggregator_nodes(shape, pool, barred)), default=bundles)
        return bundles // shape.hosts

    def extend(self, shape: Shape, pool: str, held: Slots, workers: int, barred: Set[str]) -> Slots:
        """Add slots for up to `workers` workers in all, and subtract them. Return them together with `held`.

        The result has whole workers and the aggregator, unless it is `held` itself.
        """
        bundles = workers * shape.hosts - len(held) + has_aggregator(held)
        added = self._take_bundles(shape, pool, held, bundles, barred)
        aggregator: Slots = ()
        if shape.aggregator_cpu and not has_aggregator(held):
            aggregator = self._take_aggregator_beside(shape, [*held, *added], barred)
            if not aggregator:
                self.release(shape, added)
                if not (aggregator := self._take_aggregator_anywhere(shape, pool, barred)):
                    return held
                added = self._take_bundles(shape, pool, held, bundles, barred)
        if incomplete := (len(added) - bundles) % shape.hosts:
            self.release(shape, added[-incomplete:])
            del added[-incomplete:]
        return (*aggregator, *held, *added)

    def _take_aggregator_beside(self, shape: Shape, slots: Sequence[Slot], barred: Set[str]) -> Slots:
        for name in dict.fromkeys(slot.node for slot in slots):
            aggregator = (Slot(name, is_aggregator=True),)
            if self._is_open(name, barred) and self.try_take(shape, aggregator):
                return aggregator
        return ()

    def _take_aggregator_anywhere(self, shape: Shape, pool: str, barred: Set[str]) -> Slots:
        options = list(self._list_aggregator_nodes(shape, pool, barred))
        if not options:
            return ()
        _, free = min(options, key=lambda option: (option[0], option[1].node.rank, option[1].cpu))
        aggregator = (Slot(free.node.name, is_aggregator=True),)
        self.take(shape, aggregator)
        return aggregator

    def _list_aggregator_nodes(self, shape: Shape, pool: str, barred: Set[str]) -> Iterator[tuple[int, FreeNode]]:
        """Yield the nodes that can hold the aggregator, each after the number of bundles that it would displace."""
        if not self._open[pool]:
            return
        for free in self.list_open(self._open[pool][0].node.cpu_pool, barred):
            if free.cpu < shape.aggregator_cpu:
                continue
            if pool in (free.node.cpu_pool, free.node.gpu_pool):
                yield free.count_bundles(shape) - free.count_bundles(shape, shape.aggregator_cpu), free
            else:
                yield 0, free

    def _is_open(self, name: str, barred: Set[str]) -> bool:
        return name not in barred and not self.nodes[name].node.is_cordoned

    def _take_bundles(self, shape: Shape, pool: str, held: Slots, bundles: int, barred: Set[str]) -> list[Slot]:
        added: list[Slot] = []
        while (missing := bundles - len(added)) > 0:
            if shape.strategy == "spread":
                free = self._find_least_used(shape, pool, [*held, *added], barred)
                missing = 1
            else:
                free = self._find_in_use(shape, pool, held, barred) or self._find_node(shape, pool, missing, barred)
            if free is None:
                break
            for _ in range(min(missing, free.count_bundles(shape))):
                added.append(free.choose_slot(shape))
                free.take(shape, added[-1])
            self._changed.add(free)
        return added

    def _find_least_used(self, shape: Shape, pool: str, held: Sequence[Slot], barred: Set[str]) -> FreeNode | None:
        used = Counter(slot.node for slot in held if not slot.is_aggregator)
        fitting = (free for free in self.list_open(pool, barred) if free.count_bundles(shape))
        return min(fitting, key=lambda free: (used[free.node.name], _make_key(free, bool(shape.gpu))), default=None)

    def _find_in_use(self, shape: Shape, pool: str, held: Slots, barred: Set[str]) -> FreeNode | None:
        """Find space on a good node that the run's workers already use, or on a GPU that is already shared."""
        if held:
            for name in dict.fromkeys(slot.node for slot in held if not slot.is_aggregator):
                free = self.nodes[name]
                if not free.node.rank and self._is_open(name, barred) and free.count_bundles(shape):
                    return free
        if 0 < shape.gpu < UNITS:
            for free in self._open[pool]:
                has_space = free.shared and min(free.shared.values()) + shape.gpu <= UNITS
                if has_space and not free.node.rank and free.node.name not in barred and free.count_bundles(shape):
                    return free
        return None

    def _find_node(self, shape: Shape, pool: str, bundles: int, barred: Set[str]) -> FreeNode | None:
        """Find, in the lowest rank with space, the fullest node that holds all the bundles, or else the emptiest."""
        keys = self._sort(pool, bool(shape.gpu))
        units = shape.gpu or shape.cpu
        end = 0
        while end < len(keys):
            rank = keys[end][0]
            end = bisect_left(keys, (rank + 1,))
            if shape.strategy == "pack":
                for position in range(bisect_left(keys, (rank, units * bundles)), end):
                    free = self._listed[-keys[position][2]]
                    if free.node.name not in barred and free.count_bundles(shape) >= bundles:
                        return free
            for position in reversed(range(bisect_left(keys, (rank, units)), end)):
                free = self._listed[-keys[position][2]]
                if free.node.name not in barred and free.count_bundles(shape):
                    return free
        return None

    def _sort(self, pool: str, by_gpus: bool) -> Sequence[SortKey]:
        if pool != self._sorted_pool:
            self._sorted_pool = pool
            self._keys = {free: _make_key(free, by_gpus) for free in self._open[pool]}
            self._sorted = sorted(self._keys.values())
            self._changed.clear()
        while self._changed:
            free = self._changed.pop()
            if free in self._keys:
                del self._sorted[bisect_left(self._sorted, self._keys[free])]
                self._keys[free] = _make_key(free, by_gpus)
                insort(self._sorted, self._keys[free])
        return self._sorted


def _make_key(free: FreeNode, by_gpus: bool) -> SortKey:
    """Rank GPU nodes last for runs without GPUs, which would have to give their CPUs up there."""
    is_wasted = not by_gpus and free.node.gpu > 0
    return 2 * free.node.rank + is_wasted, free.count_units(by_gpus), -free.number

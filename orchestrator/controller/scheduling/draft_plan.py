"""A plan while it is being made: the steps that place, shrink and preempt runs, which can be undone."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence, Set
from functools import cached_property
from math import inf
from typing import NamedTuple

from msgspec import structs

from ripieno.orchestrator.controller.scheduling.cluster_model import (
    Cluster,
    Node,
    Plan,
    Run,
    Shape,
    Slot,
    Slots,
    has_aggregator,
)
from ripieno.orchestrator.controller.scheduling.free_resources import FreeResources


class Victim(NamedTuple):
    """A run that may be shrunk to this number of workers. 0 preempts it."""

    run: Run
    workers: int


class ReservedNodes(NamedTuple):
    """The nodes that are being emptied for a run. With `takes_guests`, work that stops cheaply may use them."""

    run: Run
    nodes: frozenset[str]
    since_s: float = 0.0
    takes_guests: bool = False


class DraftPlan:
    """A plan, and the resources that it leaves free. At first, every run keeps what it holds.

    Attributes:
        holders: The runs that held slots before this decision.
        reserved: By node pool.
        pinned: By run ID, workers that this decision has made space for, and does not take away again.
        in_turn: The IDs of the runs whose `Turn` lasts.
        claims: The IDs of the overdue runs for which their users' quotas are kept free.
        dismissed: The IDs of the runs that a policy shrinks or stops although there is space for them.
    """

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self.holders = [run for run in cluster.runs if run.slots]
        self.plan = Plan({run.id: run.slots for run in self.holders})
        self.dismissed: set[str] = set()
        self.free = FreeResources(cluster.nodes)
        self.free.take_held(self.holders)
        self._changes: list[tuple[Run, Slots]] = []  # each with the run's slots before it
        self.reserved: dict[str, ReservedNodes] = {}
        self.pinned: dict[str, int] = {}
        self.plan.turns = [structs.replace(turn, since_s=min(turn.since_s, cluster.now_s)) for turn in cluster.turns]
        self.in_turn = {turn.run for turn in cluster.turns if cluster.now_s < turn.since_s + cluster.overdue_s}
        self.claims: set[str] = set()
        self._possible: dict[tuple[Shape, str, Set[str]], int] = {}

    @cached_property
    def empty(self) -> FreeResources:
        return FreeResources(self.cluster.nodes)

    @cached_property
    def _most_gpus(self) -> int:
        return max(node.gpu for node in self.cluster.nodes)

    @cached_property
    def _protected(self) -> Mapping[str, int]:
        scripts = {run.parent for run in self.holders if run.parent and not run.cost.allows_stop}
        staying = scripts | self.in_turn
        return {run.id: run.count_protected(must_stay=run.id in staying) for run in self.holders}

    def count_protected(self, run: Run) -> int:
        """Return the workers that a run gives up only for a higher priority. 0 lets any run preempt it."""
        return max(self._protected.get(run.id, 0), self.pinned.get(run.id, 0))

    def get_usage(self, of_gpus: bool) -> Mapping[str, float]:
        return self.cluster.gpu_usage if of_gpus else self.cluster.cpu_usage

    def get_quota(self, run: Run) -> float:
        return (self.cluster.gpu_quotas if run.shape.gpu else self.cluster.cpu_quotas).get(run.user, inf)

    def count_quotas_left(self, of_gpus: bool, outside: str = "") -> Mapping[str, int]:
        """Return each user's quota minus what their runs hold or claim, except in the pool `outside`."""
        left = dict(self.cluster.gpu_quotas if of_gpus else self.cluster.cpu_quotas)
        if left:
            for run in self.cluster.runs:
                if run.user in left and bool(run.shape.gpu) == of_gpus and self.plan.get_pool(run) != outside:
                    claimed = run.counts[0] if run.id in self.claims else 0
                    left[run.user] -= run.shape.count_units(self.count_workers(run) or claimed)
        return left

    def fits_quota(self, run: Run) -> bool:
        """Return whether a waiting run can start within its user's quota."""
        if self.get_quota(run) == inf:
            return True
        needed = 0 if run.id in self.claims else run.shape.count_units(run.counts[0])
        return needed <= self.count_quotas_left(bool(run.shape.gpu))[run.user]

    def get_slots(self, run: Run) -> Slots:
        return self.plan.slots.get(run.id, ())

    def count_workers(self, run: Run) -> int:
        return run.shape.count_workers(self.get_slots(run))

    def is_complete(self, run: Run, workers: int) -> bool:
        """Return whether a run has its aggregator and at least this many workers."""
        lacks_aggregator = run.shape.aggregator_cpu and not has_aggregator(self.get_slots(run))
        return not lacks_aggregator and self.count_workers(run) >= workers

    def count_possible(self, shape: Shape, pool: str, barred: Set[str]) -> int:
        """Return the most workers that would fit if all runs ended."""
        key = shape, pool, barred
        if key not in self._possible:
            self._possible[key] = self.empty.count_workers(shape, pool, barred)
        return self._possible[key]

    def could_start(self, shape: Shape, pool: str, workers: int, barred: Set[str]) -> bool:
        """Return whether these workers would fit if all runs ended."""
        return self.empty.can_start(shape, pool, workers, barred)

    def list_unusable(self, run: Run) -> frozenset[str]:
        """Return the nodes that a run's labels and failures rule out."""
        barred = run.excluded
        if run.avoided:
            needed = run.counts[0] if not run.slots else run.fewest or run.counts[0]
            if any(self.count_possible(run.shape, other, barred | run.avoided) >= needed for other in run.pools):
                barred |= run.avoided
        return barred

    def list_barred(self, run: Run) -> frozenset[str]:
        """Return the nodes on which a run gets no new slot."""
        barred = self.list_unusable(run)
        for reserved in self.reserved.values():
            if reserved.run.priority >= run.priority and reserved.run.id not in self.plan.slots:
                barred |= frozenset() if self._may_enter(run, reserved) else reserved.nodes
        return barred

    def _may_enter(self, run: Run, reserved: ReservedNodes) -> bool:
        if run.parent:  # its script may hold one of the nodes until this run has ended
            return True
        if not run.shape.competes_with(reserved.run.shape):
            return True
        for own in self.reserved.values():
            if own.run.id == run.id:
                return (-run.priority, own.since_s, run.id) <= (
                    -reserved.run.priority,
                    reserved.since_s,
                    reserved.run.id,
                )
        return reserved.takes_guests and run.stops_cheaply

    def mark(self) -> int:
        """Return the point to which `undo` goes back."""
        return len(self._changes)

    def undo(self, mark: int) -> None:
        for run, slots in self.list_changed(mark):
            self.replace(run, slots)
        del self._changes[mark:]

    def list_changed(self, mark: int) -> list[tuple[Run, Slots]]:
        """Return the runs that have changed since a mark with their slots at that time, the latest change first."""
        return [*{run.id: (run, slots) for run, slots in reversed(self._changes[mark:])}.values()]

    def replace(self, run: Run, slots: Slots) -> None:
        """Give a run exactly these slots."""
        self.free.release(run.shape, self.get_slots(run))
        self.free.take(run.shape, slots)
        self._record(run, slots)

    def _record(self, run: Run, slots: Slots) -> None:
        self._changes.append((run, self.plan.slots.pop(run.id, ())))
        if slots:
            self.plan.slots[run.id] = slots

    def shrink(self, run: Run, workers: int) -> None:
        """Shrink a run, which gives up its slots on cordoned nodes, then on the slowest nodes, then its newest."""
        slots = self.get_slots(run)
        if not workers:
            self.replace(run, ())
            return

        neighbors = Counter(slot.node for slot in slots if run.shape.gathers)

        def rank_slot(position: int) -> tuple[bool, bool, float, int]:
            node = self.free.nodes[slots[position].node].node
            return not slots[position].is_aggregator, node.is_cordoned, -node.speed, -neighbors[node.name]

        kept = sorted(range(len(slots)), key=rank_slot)[: has_aggregator(slots) + workers * run.shape.hosts]
        self.replace(run, tuple(slots[position] for position in sorted(kept)))

    def grow(self, run: Run, pool: str, workers: int, needed: int = 0) -> bool:
        """Grow a run into free resources, up to `workers`. Change nothing and return False below `needed`."""
        mark = self.mark()
        self._record(run, self.free.extend(run.shape, pool, self.get_slots(run), workers, self.list_barred(run)))
        if self.is_complete(run, needed):
            return True
        self.undo(mark)
        return False

    def gather(self, run: Run, pool: str) -> None:
        """Move a run's workers to fewer nodes, unless one of those ranks below the run's worst node."""
        slots = self.get_slots(run)
        before = self._list_worker_nodes(run)
        workers = self.count_workers(run)
        if run.shape.count_units(workers) > (len(before) - 1) * self._most_gpus:
            return
        mark = self.mark()
        self.replace(run, slots[: has_aggregator(slots)])
        if self.grow(run, pool, workers, workers):
            after = self._list_worker_nodes(run)
            worst = max((node.rank, -node.speed) for node in before)
            if len(after) < len(before) and all((node.rank, -node.speed) <= worst for node in after):
                return
        self.undo(mark)

    def _list_worker_nodes(self, run: Run) -> list[Node]:
        names = {slot.node for slot in self.get_slots(run) if not slot.is_aggregator}
        return [self.free.nodes[name].node for name in names]

    def preempt_for(self, run: Run, pool: str, victims: Iterable[Victim], needed: int = 0) -> bool:
        """Place `needed` workers, by default a run's fewest, at the cost of victims. Return whether that is possible.

        Victims are removed in order until the run fits. Then all that still fit are put back, so that only those in
        its way lose anything.
        """
        mark = self.mark()
        needed = needed or run.counts[0]
        bundles = {
            free.node.name: free.count_bundles(run.shape) for free in self.free.list_open(pool, self.list_barred(run))
        }
        total = sum(bundles.values())
        for victim, workers in victims:
            nodes = {slot.node for slot in self.get_slots(victim)}
            self.shrink(victim, workers)
            for node in nodes & bundles.keys():
                total -= bundles[node]
                bundles[node] = self.free.nodes[node].count_bundles(run.shape)
                total += bundles[node]
            may_fit = total + len(self.get_slots(run)) >= needed * run.shape.hosts
            if may_fit and self.grow(run, pool, needed, needed):
                for other, slots in self.list_changed(mark):
                    self.restore(other, slots, other.shape.count_workers(slots))
                return True
        self.undo(mark)
        return False

    def restore(self, run: Run, slots: Slots, workers: int) -> None:
        """Give a run back those of its earlier slots that are free, up to `workers`, if it can run on them."""
        if self.count_workers(run) >= workers:
            return
        mark = self.mark()
        restored = list(self.get_slots(run))
        for slot in subtract_slots(slots, restored):
            if run.shape.count_workers(restored) < workers and self.free.try_take(run.shape, [slot]):
                restored.append(slot)
        self._record(run, order_like(slots, restored))
        if self.is_complete(run, min(run.counts[0], workers)):
            self.round_down(run, workers)
        else:
            self.undo(mark)

    def round_down(self, run: Run, allowed: int = 0) -> None:
        """Shrink a run to whole workers, and to one of its counts unless it has fewer workers or `allowed`."""
        workers = self.count_workers(run)
        if workers != allowed:
            workers = max((count for count in run.counts if count <= workers), default=workers)
        self.shrink(run, workers)


def subtract_slots(slots: Iterable[Slot], others: Iterable[Slot]) -> Slots:
    """Return the slots without the first occurrences of `others`."""
    left = Counter(others)
    remaining = []
    for slot in slots:
        if left[slot] > 0:
            left[slot] -= 1
        else:
            remaining.append(slot)
    return tuple(remaining)


def order_like(earlier: Slots, slots: Sequence[Slot]) -> Slots:
    """Put the aggregator first, then the slots that a run had earlier in their order, and then the new ones."""
    kept = subtract_slots(reversed(earlier), subtract_slots(earlier, slots))[::-1]
    return tuple(sorted((*kept, *subtract_slots(slots, earlier)), key=lambda slot: not slot.is_aggregator))

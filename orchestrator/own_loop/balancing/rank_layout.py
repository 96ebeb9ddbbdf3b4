"""Which ranks share their batches, and which must run equally many passes."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import NamedTuple

from ripieno.orchestrator.errors import LoopError


class Links(NamedTuple):
    """The other ranks to which one rank is tied."""

    same_batches: frozenset[int] = frozenset()
    same_passes: frozenset[int] = frozenset()


class Layout(NamedTuple):
    """The ranks as the planner sees them.

    Attributes:
        replicas: The ranks of each data-parallel replica, which get the same batches.
        lockstep: The number of consecutive replicas that wait for each other in every pass.
    """

    replicas: list[list[int]]
    lockstep: int

    def find_replica(self, rank: int) -> int:
        return next(index for index, ranks in enumerate(self.replicas) if rank in ranks)

    def find_group(self, replica: int) -> range:
        """Return the replicas that are in lockstep with this one, including itself."""
        first = replica - replica % self.lockstep
        return range(first, first + self.lockstep)


def build_layout(links: Sequence[Links]) -> Layout:
    """Combine all ranks' links. Raises LoopError if the groups differ in size."""
    replicas = {ranks[0]: ranks for ranks in _connect([link.same_batches for link in links])}
    groups = _connect([link.same_batches | link.same_passes for link in links])
    members = [[replicas[rank] for rank in group if rank in replicas] for group in groups]
    if len({len(group) for group in members}) > 1:
        raise LoopError(f"the model is sharded over groups of unequal size, {groups}. Use one device mesh.")
    return Layout([replica for group in members for replica in group], len(members[0]))


def _connect(neighbors: Sequence[Iterable[int]]) -> list[list[int]]:
    """Return the connected components of a symmetric relation, in ascending order."""
    components = []
    seen: set[int] = set()
    for first in range(len(neighbors)):
        if first not in seen:
            component = [first]
            seen.add(first)
            for rank in component:
                found = set(neighbors[rank]) - seen
                seen |= found
                component.extend(found)
            components.append(sorted(component))
    return components

"""Which ranks share their batches, and which must run equally many passes."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from math import ceil
from typing import NamedTuple

from ripieno.orchestrator.errors import LoopError

MAX_SINGLE_TEAM = 32
TEAM_REPLICAS = 8
"""A job with more replicas than the former moves batches within teams of about the latter."""


class Links(NamedTuple):
    """The other ranks to which one rank is tied."""

    same_batches: frozenset[int] = frozenset()
    same_passes: frozenset[int] = frozenset()

    def shorten(self) -> Links:
        """Return the links to the lowest ranks only, which give the same layout."""
        return Links(*(frozenset(sorted(ranks)[:1]) for ranks in self))


class Layout(NamedTuple):
    """The ranks as the planner sees them.

    Attributes:
        replicas: The ranks of each data-parallel replica, which get the same batches.
        lockstep: The number of consecutive replicas that wait for each other in every pass.
        is_tied: They also wait for other teams, so their number of passes is given.
    """

    replicas: list[list[int]]
    lockstep: int
    is_tied: bool = False

    def find_replica(self, rank: int) -> int:
        return next(index for index, ranks in enumerate(self.replicas) if rank in ranks)

    def find_group(self, replica: int) -> range:
        """Return the replicas that are in lockstep with this one, including itself."""
        first = replica - replica % self.lockstep
        return range(first, first + self.lockstep)

    def find_team(self, rank: int) -> Layout:
        """Return the replicas with which a rank's exchanges batches. They are far apart, so as to span many hosts."""
        if len(self.replicas) <= MAX_SINGLE_TEAM:
            return self
        own = self.find_replica(rank)
        if self.lockstep > TEAM_REPLICAS:
            group = self.find_group(own)
            teams = ceil(len(group) / TEAM_REPLICAS)
            members = [self.replicas[replica] for replica in group[group.index(own) % teams :: teams]]
            return Layout(members, len(members), is_tied=True)
        firsts = range(0, len(self.replicas), self.lockstep)
        teams = max(1, len(firsts) // max(2, TEAM_REPLICAS // self.lockstep))
        chosen = firsts[own // self.lockstep % teams :: teams]
        return Layout([self.replicas[replica] for first in chosen for replica in self.find_group(first)], self.lockstep)


def build_layout(links: Sequence[Links]) -> Layout:
    """Combine all ranks' links. Raises LoopError if the groups differ in size."""
    replicas = {ranks[0]: ranks for ranks in _connect([link.same_batches for link in links])}
    groups = _connect([link.same_batches | link.same_passes for link in links])
    members = [[replicas[rank] for rank in group if rank in replicas] for group in groups]
    if len({len(group) for group in members}) > 1:
        raise LoopError(f"the model is sharded over groups of unequal size, {groups}. Use one device mesh.")
    return Layout([replica for group in members for replica in group], len(members[0]))


def _connect(links: Sequence[Iterable[int]]) -> list[list[int]]:
    """Return the connected components, in ascending order."""
    neighbors = [set(others) for others in links]
    for rank, others in enumerate(links):
        for other in others:
            neighbors[other].add(rank)
    components = []
    seen: set[int] = set()
    for first in range(len(neighbors)):
        if first not in seen:
            component = [first]
            seen.add(first)
            for rank in component:
                found = neighbors[rank] - seen
                seen |= found
                component.extend(found)
            components.append(sorted(component))
    return components

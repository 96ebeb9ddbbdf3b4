"""The Ray launcher's state for one member: its reserved resources and its running actors."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple

import ray

from ripieno.cluster.launchers.launcher_interface import Member, RestartPolicy
from ripieno.cluster.launchers.node_liveness import Node
from ripieno.cluster.launchers.resource_reservation import Reservation, Unreserved


@dataclass(slots=True)
class Allocation:
    """A member and its reserved bundles, one per host.

    Attributes:
        bundle: Index of its first bundle in `reservation`.
        next_reservation: A pending reservation to move to, for example while its node is draining.
        was_slow: It has already moved away from a slow node.
        stranded: Its node is gone and the placement group's lost bundles fit nowhere, so it waits for the next one.
    """

    member: Member
    reservation: Reservation | Unreserved
    bundle: int
    next_reservation: Reservation | Unreserved | None = None
    was_slow: bool = False
    stranded: bool = False
    restarts: RestartPolicy = field(init=False)

    def __post_init__(self) -> None:
        self.restarts = RestartPolicy(self.member.restarts)


class Launch(NamedTuple):
    """A member that is running or starting.

    Attributes:
        actors: One per host.
        node_refs: Object references to each actor's `Node`, ready once the actor is up.
        id: Launch id.
        shares_actor: Its actor also hosts other members.
    """

    allocation: Allocation
    actors: Sequence[Any]
    node_refs: Sequence[Any]
    started_s: float
    id: str
    shares_actor: bool

    def get_nodes(self) -> Sequence[Node]:
        """Return the member's nodes, or () until all its actors are up."""
        try:
            nodes: Sequence[Node] = ray.get(self.node_refs, timeout=0)
        except ray.exceptions.RayError:
            return ()
        return nodes

    def kill(self) -> None:
        for actor in self.actors:
            if self.shares_actor:
                actor.end.remote(self.id)
            else:
                ray.kill(actor)

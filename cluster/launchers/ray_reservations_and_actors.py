"""The Ray launcher's state for one member: its reserved resources and its running actors."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from typing import Any, Literal, NamedTuple, TypeAlias

import ray
from ray.util.placement_group import placement_group, placement_group_table, remove_placement_group
from ray.util.scheduling_strategies import PlacementGroupSchedulingStrategy

from ripieno.cluster.launchers.launcher_interface import Member, ResourceRequest, RestartPolicy
from ripieno.cluster.launchers.node_liveness import Node

Placement: TypeAlias = Literal["pack", "spread", "strict_pack"]
"""Ray's placement group strategy: as few nodes as possible, as many as possible, or one node."""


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


class Reservation:
    """A placement group with one bundle for each of `needs`, granted as a whole when resources are free.

    Ray reschedules the bundles of a lost node; see `is_placed`.
    """

    def __init__(self, needs: Sequence[ResourceRequest], placement: Placement = "pack") -> None:
        self.closed, self.bundles = False, len(needs)
        labels = [dict(need.labels) for need in needs]
        self._group: Any = placement_group(
            [need.bundle for need in needs],
            strategy=placement.upper(),
            bundle_label_selector=labels if any(labels) else None,
        )

    def wait(self, timeout_s: float) -> bool:
        """Wait for the group and return whether it was granted in time."""
        granted: bool = self._group.wait(timeout_s)
        return granted

    def is_pending(self) -> bool:
        """Return whether the group is waiting for resources, initially or after losing a node."""
        return bool(placement_group_table(self._group)["state"] != "CREATED")

    def is_placed(self, bundles: Iterable[int]) -> bool:
        """Return whether these bundles are on nodes. Ray reschedules lost bundles all together or not at all."""
        table = placement_group_table(self._group)
        return table["state"] == "CREATED" or all(table["bundles_to_node_id"].get(bundle) for bundle in bundles)

    def start(self, actor_class: Any, needs: ResourceRequest, bundle: int) -> Any:
        """Create an actor in that bundle. It starts once the group is granted."""
        where = PlacementGroupSchedulingStrategy(self._group, bundle)
        return actor_class.options(num_cpus=needs.cpu, num_gpus=needs.gpu, scheduling_strategy=where).remote()

    def close(self) -> None:
        """Remove the group and kill its actors. Idempotent."""
        self.closed = True
        remove_placement_group(self._group)


class Unreserved:
    """Resources for one member outside any placement group, held by its actors. Used like a `Reservation`.

    While a placement group waits to reschedule lost bundles, Ray grants no other group, but still places actors.

    Args:
        actor_class: Has a method `node`. One actor for each of `needs` is created now and handed out by `start`.
        needs: Resources for each host of the member.
    """

    def __init__(self, actor_class: Any, needs: Sequence[ResourceRequest]) -> None:
        self.closed, self.bundles = False, len(needs)
        self._actors: dict[int, Any] = {}
        self._actors = {bundle: self.start(actor_class, need, bundle) for bundle, need in enumerate(needs)}
        self._ready_refs = {bundle: actor.node.remote() for bundle, actor in self._actors.items()}

    def is_pending(self) -> bool:
        """Return whether an actor that has not been handed out is still pending."""
        return not self.is_placed(self._actors)

    def is_placed(self, bundles: Iterable[int]) -> bool:
        """Return whether the first actors of these bundles are up."""
        refs = [self._ready_refs[bundle] for bundle in bundles]
        return not refs or not ray.wait(refs, num_returns=len(refs), timeout=0)[1]

    def start(self, actor_class: Any, needs: ResourceRequest, bundle: int) -> Any:
        """Return the bundle's pre-created actor, or on later calls a new actor on any node."""
        if bundle in self._actors:
            return self._actors.pop(bundle)
        labels = dict(needs.labels) or None
        return actor_class.options(
            num_cpus=needs.cpu, num_gpus=needs.gpu, memory=needs.bundle.get("memory"), label_selector=labels
        ).remote()

    def close(self) -> None:
        """Kill the actors that were not handed out. Idempotent."""
        self.closed = True
        while self._actors:
            ray.kill(self._actors.popitem()[1])

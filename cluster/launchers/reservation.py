"""Resources that Ray holds for members: a placement group, granted whole or not at all."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any, Literal, TypeAlias

import ray
from ray.util.placement_group import placement_group, placement_group_table, remove_placement_group
from ray.util.scheduling_strategies import PlacementGroupSchedulingStrategy

from cluster.launchers.member import Needs

Placement: TypeAlias = Literal["pack", "spread", "strict_pack"]
"""On as few nodes as have room, on as many, or all on one."""


class Reservation:
    """One bundle for each of `needs`. Asked for at once, granted when there is room; what lies on a node that goes is
    looked for elsewhere, see `is_placed`."""

    def __init__(self, needs: Sequence[Needs], placement: Placement = "pack") -> None:
        self.closed, self.bundles = False, len(needs)
        labels = [dict(need.labels) for need in needs]
        self._group: Any = placement_group(
            [_bundle(need) for need in needs],
            strategy=placement.upper(),
            bundle_label_selector=labels if any(labels) else None,
        )

    def wait(self, timeout_s: float) -> bool:
        """Whether it was granted in time."""
        granted: bool = self._group.wait(timeout_s)
        return granted

    def homeless(self) -> bool:
        """Whether there is no room for it yet, or none any more: a node of it went."""
        return bool(placement_group_table(self._group)["state"] != "CREATED")

    def is_placed(self, bundles: Iterable[int]) -> bool:
        """Whether these bundles are on nodes. Ray places the bundles of lost nodes again all together or not at all."""
        table = placement_group_table(self._group)
        return table["state"] == "CREATED" or all(table["bundles_to_node_id"].get(bundle) for bundle in bundles)

    def start(self, actor_class: Any, needs: Needs, bundle: int) -> Any:
        """Return an actor that lies in that bundle, now or once it is granted."""
        where = PlacementGroupSchedulingStrategy(self._group, bundle)
        return actor_class.options(num_cpus=needs.cpu, num_gpus=needs.gpu, scheduling_strategy=where).remote()

    def close(self) -> None:
        """Gives it back; what is still in it ends. May be called twice."""
        self.closed = True
        remove_placement_group(self._group)


class Unreserved:
    """Room for one member outside any placement group, held by its actors alone. Used like a `Reservation`.

    While a placement group waits for room for its lost bundles, Ray grants no other group. It still places actors.

    Args:
        actor_class: Has a method `node`. One actor for each of `needs` is asked for at once and handed out by `start`.
        needs: Of each host of the member.
    """

    def __init__(self, actor_class: Any, needs: Sequence[Needs]) -> None:
        self.closed, self.bundles = False, len(needs)
        self._actors: dict[int, Any] = {}
        self._actors = {bundle: self.start(actor_class, need, bundle) for bundle, need in enumerate(needs)}
        self._up = {bundle: actor.node.remote() for bundle, actor in self._actors.items()}

    def homeless(self) -> bool:
        """Whether an actor that has not been handed out is not up yet."""
        return not self.is_placed(self._actors)

    def is_placed(self, bundles: Iterable[int]) -> bool:
        """Whether the first actors of these bundles have come up."""
        up = [self._up[bundle] for bundle in bundles]
        return not up or not ray.wait(up, num_returns=len(up), timeout=0)[1]

    def start(self, actor_class: Any, needs: Needs, bundle: int) -> Any:
        """Return the actor that was asked for; after that a new one, which waits for room on any node."""
        if bundle in self._actors:
            return self._actors.pop(bundle)
        labels = dict(needs.labels) or None
        return actor_class.options(num_cpus=needs.cpu, num_gpus=needs.gpu, label_selector=labels).remote()

    def close(self) -> None:
        """End the actors that were not handed out. May be called twice."""
        self.closed = True
        while self._actors:
            ray.kill(self._actors.popitem()[1])


def _bundle(needs: Needs) -> dict[str, float]:
    return {"CPU": needs.cpu} | ({"GPU": needs.gpu} if needs.gpu else {})

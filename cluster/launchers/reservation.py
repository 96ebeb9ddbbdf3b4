"""Resources that Ray holds for members: a placement group, granted whole or not at all."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any, Literal, TypeAlias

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

    def strategy(self, bundle: int) -> PlacementGroupSchedulingStrategy:
        """For an actor that is to lie in that bundle, now or once it is granted."""
        return PlacementGroupSchedulingStrategy(self._group, bundle)

    def close(self) -> None:
        """Gives it back; what is still in it ends. May be called twice."""
        self.closed = True
        remove_placement_group(self._group)


def _bundle(needs: Needs) -> dict[str, float]:
    return {"CPU": needs.cpu} | ({"GPU": needs.gpu} if needs.gpu else {})

"""The part of a cluster's demand for which its nodes have no room, and the nodes that it can do without."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator, Sequence

from msgspec import structs

from ripieno.cluster.launchers.cluster_load import Amounts, ClusterLoad, NodeLoad, Pending
from ripieno.cluster.launchers.launcher_interface import GB
from ripieno.orchestrator.scripts.ray_jobs.job_report import Bundle, Demand
from ripieno.orchestrator.scripts.ray_jobs.ray_start import RUN_LABEL

COUNTED = ("CPU", "GPU", "memory")
GPU_TYPE = "accelerator_type:"
RAYS_OWN = ("node:", "ray.io/", "bundle", "object_store_memory")
"""Prefixes of the resources and labels that Ray defines itself."""

MAX_NUMBER = 1000
"""The most tasks of one size that are counted. The rest is seen once the cluster has grown."""

TOLERANCE = 1e-6


def find_demand(load: ClusterLoad) -> tuple[Demand, ...]:
    """Return what new nodes would have to hold: placement groups, then tasks and actors, then the requested size."""
    found = Counter[Demand]()
    free = [dict(node.available) for node in load.nodes]
    missing: Sequence[Amounts]
    for pending in filter(_suits_new_nodes, load.pending):
        if not pending.strategy:
            if missing := _list_unplaced([*pending.bundles] * min(pending.number, MAX_NUMBER), free):
                found[_make_demand(missing[:1])] += len(missing)
        elif missing := _list_missing_bundles(pending, load.nodes):
            found[structs.replace(_make_demand(missing), is_spread=pending.strategy == "STRICT_SPREAD")] += 1
    ordered = sorted(found, key=lambda demand: (-len(demand.bundles), demand.bundles, demand.gpu_type))
    demands = [structs.replace(demand, number=found[demand]) for demand in ordered]
    if missing := _list_missing_size(load, load.nodes):
        requested = structs.replace(_make_demand(missing), is_divisible=True)
        demands += [] if any(demand.resource == requested.resource for demand in demands) else [requested]
    return tuple(demands)


def list_foreign_names(load: ClusterLoad) -> set[str]:
    """Return the custom resources and labels that work waits for. No node of a job has any."""
    names = {name for pending in load.pending for name in _list_other_names(pending)}
    return {name for name in names if not name.startswith(RAYS_OWN) and "_group_" not in name}


def is_dispensable(node: NodeLoad, load: ClusterLoad, idle_s: float) -> bool:
    """Return whether all nodes that were added with this one have been idle so long, and no program asks to keep them.

    Their run holds its allocation until the last of them has left.
    """
    added = [other for other in load.nodes if other.labels.get(RUN_LABEL) == node.labels.get(RUN_LABEL)]
    if any(other.idle_s <= idle_s for other in added):
        return False
    others = [other for other in load.nodes if other not in added]
    return not idle_s or len(_list_missing_size(load, others)) == len(_list_missing_size(load, load.nodes))


def _list_missing_bundles(group: Pending, nodes: Sequence[NodeLoad]) -> Sequence[Amounts]:
    """Return the bundles of a placement group that need new nodes. Idle added nodes do not count, since they leave."""
    bundles = [_sum_amounts(group.bundles)] if group.strategy == "STRICT_PACK" else group.bundles
    is_spread = group.strategy == "STRICT_SPREAD"
    if not _list_unplaced(bundles, [dict(node.available) for node in nodes], is_spread=is_spread):
        return ()
    staying = [dict(node.available) for node in nodes if not (node.idle_s and RUN_LABEL in node.labels)]
    return _list_unplaced(bundles, staying, is_spread=is_spread)


def _list_missing_size(load: ClusterLoad, nodes: Sequence[NodeLoad]) -> Sequence[Amounts]:
    """Return the bundles of `request_resources` that these nodes could not hold if they were empty."""
    bundles = [
        {name: amount for name, amount in bundle.items() if name in ("CPU", "GPU")}
        for pending in load.requested
        for bundle in [*pending.bundles] * min(pending.number, MAX_NUMBER)
    ]
    return _list_unplaced(bundles, [dict(node.total) for node in nodes])


def _list_unplaced(
    bundles: Iterable[Amounts], free: list[dict[str, float]], *, is_spread: bool = False
) -> list[Amounts]:
    """Subtract the bundles that fit from `free`, the largest first, and return the others."""
    unplaced: list[Amounts] = []
    for bundle in sorted(bundles, key=_make_bundle, reverse=True):
        is_hopeless = bundle in unplaced[-1:]
        node = None if is_hopeless else next((node for node in free if _holds(node, bundle)), None)
        if node is None:
            unplaced.append(bundle)
        elif is_spread:
            node.clear()
        else:
            node.update({name: node.get(name, 0.0) - amount for name, amount in bundle.items()})
    return unplaced


def _holds(node: Amounts, bundle: Amounts) -> bool:
    return all(node.get(name, 0.0) + TOLERANCE >= amount for name, amount in bundle.items())


def _suits_new_nodes(pending: Pending) -> bool:
    """Return False for work that is tied to a present node or placement group, or needs a custom resource."""
    return not any(_list_other_names(pending)) and any(any(bundle.values()) for bundle in pending.bundles)


def _list_other_names(pending: Pending) -> Iterator[str]:
    yield from pending.selectors
    for bundle in pending.bundles:
        yield from (name for name in bundle if name not in COUNTED and not name.startswith(GPU_TYPE))


def _sum_amounts(bundles: Iterable[Amounts]) -> Amounts:
    total: dict[str, float] = {}
    for bundle in bundles:
        total.update({name: total.get(name, 0.0) + amount for name, amount in bundle.items()})
    return total


def _make_demand(bundles: Sequence[Amounts]) -> Demand:
    types = (name.removeprefix(GPU_TYPE) for bundle in bundles for name in bundle if name.startswith(GPU_TYPE))
    return Demand(tuple(map(_make_bundle, bundles)), gpu_type=next(types, ""))


def _make_bundle(amounts: Amounts) -> Bundle:
    return Bundle(amounts.get("GPU", 0.0), amounts.get("CPU", 0.0), amounts.get("memory", 0.0) / GB)

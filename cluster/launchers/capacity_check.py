"""Checks that a cluster has the capacity for a run."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from ripieno._shared.machine_size import measure_machine
from ripieno.cluster.gpu_count_and_ip import count_local_gpus, explain_ignored_variable
from ripieno.cluster.launchers.errors import CannotFit, GpuSelectionIgnored
from ripieno.cluster.launchers.launcher_interface import GB, ResourceRequest
from ripieno.cluster.launchers.node_labels import format_labels, matches_labels
from ripieno.cluster.launchers.ray_queries import read_cluster

UNITS = 10_000
"""Ray's fixed-point units per CPU or GPU. They avoid rounding errors such as 0.6 - 0.5 < 0.1."""

ANY_CPUS = 1e9


def check_fits(address: str | None, needs: Sequence[ResourceRequest], *, may_grow: bool = False) -> Mapping[str, float]:
    """Check that all members can run at the same time.

    Args:
        address: Address of a Ray cluster, or None for this machine, where any number of CPUs fits.
        needs: Resources of each process.
        may_grow: Accept anything if the cluster has an autoscaler, which judges the demand when it is made.

    Returns:
        The cluster's total resources, used or not, as {"CPU": …, "GPU": …}.

    Raises:
        NoCluster, TokenRefused, CannotFit, GpuSelectionIgnored: Within a few seconds.
    """
    if address is None:
        if any(need.gpu for need in needs) and (why := explain_ignored_variable()):
            raise GpuSelectionIgnored(why)
        (machine,) = list_node_resources(None)
        _require_memory(needs, [machine], "this machine")
        gpus = machine.gpu
        require_capacity([need._replace(cpu=0.0) for need in needs], [ResourceRequest(0.0, gpus)], "this machine")
        return {"CPU": _sum([*map(_to_units, needs)]).cpu, "GPU": gpus}
    state = read_cluster(address)
    nodes = [node.total for node in state.nodes]
    if not (may_grow and state.autoscaler):
        require_places(needs, nodes, "the cluster")
    return {"CPU": sum(node.cpu for node in nodes), "GPU": sum(node.gpu for node in nodes)}


def list_node_resources(address: str | None) -> list[ResourceRequest]:
    """Return the resources of each node; see `check_fits` for `address`. Raises NoCluster or TokenRefused."""
    if address is None:
        return [ResourceRequest(ANY_CPUS, float(count_local_gpus()), {}, measure_machine().memory_bytes / GB)]
    return [node.total for node in read_cluster(address).nodes]


def require_places(needs: Sequence[ResourceRequest], nodes: Sequence[ResourceRequest], where: str) -> None:
    """Check the members' CPUs, GPUs, labels and memory against the nodes. Raises CannotFit."""
    require_capacity(needs, nodes, where)
    _require_memory(needs, nodes, where)


def require_capacity(needs: Sequence[ResourceRequest], nodes: Sequence[ResourceRequest], where: str) -> None:
    """Place the members on nodes by first-fit decreasing. Raises CannotFit."""
    largest_first = sorted(needs, key=lambda need: _to_units(need)[::-1], reverse=True)
    free = [_FreeResources(node) for node in nodes]
    total, capacity = _sum([*map(_to_units, needs)]), _sum([*map(_to_units, nodes)])
    if total.cpu > capacity.cpu or total.gpu > capacity.gpu:
        raise CannotFit(str(total), f"{where} has {capacity}")
    for need in largest_first:
        suitable = [left for node, left in zip(nodes, free, strict=True) if matches_labels(node.labels, need.labels)]
        if not suitable:
            known = {f"{name}={node.labels[name]}" for node in nodes for name in need.labels if name in node.labels}
            others = f"only nodes with {', '.join(sorted(known))}" if known else "none"
            raise CannotFit(f"a node with {format_labels(need.labels)}", f"{where} has {others}")
        cpu, gpu = _to_units(need)
        if not any(left.take(cpu, gpu) for left in suitable):
            if 0 < gpu < UNITS and any(left.cpu >= cpu for left in suitable):
                raise CannotFit(
                    f"{sum(other.gpu == need.gpu for other in needs)} workers of {need.gpu:g} GPUs each",
                    f"{where} has {ResourceRequest(0, capacity.gpu)}, and each GPU fits only {UNITS // gpu} of these "
                    "workers (a worker cannot be split across GPUs)",
                )
            if len(needs) == 1:
                raise CannotFit(f"{need} on one node", f"no node of {where} is that large")
            raise CannotFit(
                f"{len(needs)} processes of up to {need} each",
                f"the nodes of {where} do not have enough resources for these processes, because each process must "
                "get all its resources from a single node",
            )


class _FreeResources:
    """The free units of one node. As in Ray, a fraction lies on one GPU, and whole GPUs must be unused."""

    def __init__(self, node: ResourceRequest) -> None:
        self.cpu, gpu = _to_units(node)
        self._gpus = [min(UNITS, gpu - start) for start in range(0, gpu, UNITS)]

    def take(self, cpu: int, gpu: int) -> bool:
        """Reserve these units if they are free, and return whether they were."""
        per_unit, count = min(gpu, UNITS), -(-gpu // UNITS)
        chosen = [index for index, left in enumerate(self._gpus) if left >= per_unit][:count]
        if cpu > self.cpu or len(chosen) < count:
            return False
        self.cpu -= cpu
        for index in chosen:
            self._gpus[index] -= per_unit
        return True


def _require_memory(needs: Sequence[ResourceRequest], nodes: Sequence[ResourceRequest], where: str) -> None:
    for combine, scope in ((sum, ""), (max, " on one node")):
        needed_gb, total_gb = (combine([0.0, *(item.memory_gb for item in group)]) for group in (needs, nodes))
        if needed_gb > total_gb:
            raise CannotFit(f"{needed_gb:g} GB of memory{scope}", f"{where} has {total_gb:.1f} GB{scope}")


def _to_units(needs: ResourceRequest) -> tuple[int, int]:
    return round(needs.cpu * UNITS), round(needs.gpu * UNITS)


def _sum(units: Sequence[Sequence[int]]) -> ResourceRequest:
    return ResourceRequest(sum(cpu for cpu, _ in units) / UNITS, sum(gpu for _, gpu in units) / UNITS)

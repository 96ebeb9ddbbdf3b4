"""The Ray launcher's state for one member: its reserved resources and its running actors."""

from __future__ import annotations

import os
import time
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from concurrent import futures
from contextlib import suppress
from dataclasses import dataclass, field
from secrets import token_hex
from typing import Any, Literal, NamedTuple, TypeAlias

import ray
from ray.util.placement_group import placement_group, placement_group_table, remove_placement_group
from ray.util.scheduling_strategies import PlacementGroupSchedulingStrategy

from ripieno._shared.warning_kinds import Warn
from ripieno.cluster.gpu_probe import MEMORY_S, PROBE_S, ProbeResult
from ripieno.cluster.gpu_visibility import CUDA_VARIABLE
from ripieno.cluster.launchers.cluster_state import ClusterState
from ripieno.cluster.launchers.errors import CannotFit, ClusterBusy, ClusterError
from ripieno.cluster.launchers.launcher_interface import Member, ResourceRequest, RestartPolicy
from ripieno.cluster.launchers.node_labels import GPU_TYPE, NOT_IN_PREFIX, format_labels
from ripieno.cluster.launchers.node_liveness import Node
from ripieno.cluster.launchers.ray_queries import read_cluster

Placement: TypeAlias = Literal["pack", "spread", "strict_pack"]
"""Ray's placement group strategy: as few nodes as possible, as many as possible, or one node."""

OWNER_VARIABLE = "RIPIENO_RESERVATION_OWNER"
"""The prefix of this process's placement group names, by which a controller tells its own from other jobs'."""

ACCELERATOR_PREFIX, ACCELERATOR_AMOUNT = "accelerator_type:", 0.001
"""The resource by which autoscaler v1, which ignores labels, selects a GPU type, and the amount that Ray requests."""

PLACEMENT_WAIT_S = 1.0
"""Timeout of one wait for a placement group. Ray accepts whole seconds only."""

INFEASIBLE_S = 10.0
"""Time for which the autoscaler of an empty cluster must reject a group, before that is final."""


class Outlook(NamedTuple):
    """The reason why a placement group is pending, and whether that will never change."""

    cause: str
    is_final: bool = False


def describe_bundles(needs: Sequence[ResourceRequest]) -> str:
    """Describe bundles, as in "0.5 CPUs + 2 × (1 CPU and 1 GPU) with zone=a"."""
    shapes = Counter(map(str, needs))
    labels = {name: value for need in needs for name, value in need.labels.items() if NOT_IN_PREFIX not in value}
    text = " + ".join(shape if count == 1 else f"{count} × ({shape})" for shape, count in shapes.items())
    return f"{text} with {format_labels(labels)}" if labels else text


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


class Quarantine(NamedTuple):
    """The bundles that a member has left. They stay reserved, so that Ray cannot reassign a faulty GPU."""

    reservation: Reservation | Unreserved
    bundle: int
    nodes: Sequence[Node]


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

    def list_ready_nodes(self) -> list[Node]:
        """Return the nodes of those actors that are up."""
        return [node for ref in self.node_refs for node in self._replace(node_refs=[ref]).get_nodes()]

    def probe(self, share: Sequence[int], *, memory_only: bool) -> ProbeResult:
        """Probe the GPUs on all hosts, and return the worst result; see `Launcher.probe`."""
        member = self.allocation.member
        is_exclusive = (member.needs.gpu or member.borrowed_gpu) >= 1
        borrowed = member.environment[CUDA_VARIABLE].split(",") if member.borrowed_gpu else []
        # Unlike `ray.get`, a future may still be waited for while another thread disconnects from Ray.
        calls = [actor.probe.remote(share, is_exclusive, memory_only, borrowed).future() for actor in self.actors]
        answered, _ = futures.wait(calls, MEMORY_S if memory_only else 2 * MEMORY_S + PROBE_S)
        results: list[ProbeResult] = [call.result() for call in answered if call.exception() is None]
        return max(results, key=lambda result: (result.check, len(result.occupied)), default=ProbeResult())

    def kill(self) -> None:
        for actor in self.actors:
            if self.shares_actor:
                actor.end.remote(self.id)
            else:
                ray.kill(actor)


class Reservation:
    """A placement group with one bundle for each of `needs`, granted as a whole when resources are free.

    Ray reschedules the bundles of a lost node; see `is_placed`. An autoscaler starts nodes for a pending group.
    """

    def __init__(self, needs: Sequence[ResourceRequest], placement: Placement = "pack", autoscaler: str = "") -> None:
        self._needs, self._feasible_s = needs, time.monotonic()
        self.closed, self.bundles = False, len(needs)
        labels = [dict(need.labels) for need in needs]
        self._group: Any = placement_group(
            [need.bundle | (_request_gpu_type(need) if autoscaler == "v1" else {}) for need in needs],
            name=f"{os.environ.get(OWNER_VARIABLE, 'ripieno')}-{token_hex(8)}",
            strategy=placement.upper(),
            bundle_label_selector=labels if any(labels) else None,
        )

    def wait(self, timeout_s: float) -> bool:
        """Wait for the group and return whether it was granted in time."""
        granted: bool = self._group.wait(timeout_s)
        return granted

    def acquire(self, waits: Callable[[float], bool]) -> None:
        """Wait until the group is granted, and log what it waits for.

        Args:
            waits: Given the seconds waited so far, returns whether to keep waiting.

        Raises:
            CannotFit, ClusterBusy: The group was removed.
        """
        started_s, needed, outlook, logged = time.monotonic(), describe_bundles(self._needs), Outlook(""), {""}
        while not self.wait(PLACEMENT_WAIT_S):
            with suppress(ClusterError):
                outlook = self.assess(read_cluster(ray.get_runtime_context().gcs_address))
            waited_s = time.monotonic() - started_s
            if outlook.is_final or not waits(waited_s):
                self.close()
                raise (
                    CannotFit(needed, outlook.cause)
                    if outlook.is_final
                    else ClusterBusy(needed, waited_s, outlook.cause)
                )
            if outlook.cause not in logged and waited_s > 2 * PLACEMENT_WAIT_S:
                logged.add(outlook.cause)
                Warn.WAITING.emit("resources_awaited", needed=needed, because=outlook.cause)

    def assess(self, state: ClusterState) -> Outlook:
        """Explain why the group is pending. Call it regularly.

        Ray does not publish its node groups, and its autoscaler also rejects a group when other nodes fill the
        cluster's limit. A rejection is therefore final only on a cluster that has nothing but an unused head.
        """
        is_rejected = self._group.id.hex() in state.infeasible
        is_empty = len(state.nodes) == 1 and not (state.nodes[0].taken.cpu or state.nodes[0].taken.gpu)
        if not (is_rejected and is_empty) or state.starting or state.launch_error or state.has_draining_nodes:
            self._feasible_s = time.monotonic()
        if not state.autoscaler:
            return Outlook("they are in use, or on nodes that are not in the cluster now")
        if time.monotonic() - self._feasible_s > INFEASIBLE_S:
            return Outlook("no node group of the cluster's autoscaler offers that within its maximum size", True)
        if is_rejected:
            return Outlook("no node group offers that, or the cluster is at its maximum size")
        if state.launch_error and not state.starting:
            return Outlook(f"the autoscaler could not start a node ({state.launch_error})")
        types = f" of type {', '.join(state.starting)}" if state.starting else ""
        return Outlook(f"the autoscaler has been asked for nodes{types}")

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


def _request_gpu_type(need: ResourceRequest) -> dict[str, float]:
    name = need.labels.get(GPU_TYPE, NOT_IN_PREFIX)
    return {} if name.startswith(NOT_IN_PREFIX) else {f"{ACCELERATOR_PREFIX}{name}": ACCELERATOR_AMOUNT}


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

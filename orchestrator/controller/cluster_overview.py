"""The web UI's view of a controller: node pools with their queues and fair shares, and nodes with their runs."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from socket import gethostname

from ripieno.cluster.launchers import GPU_TYPE, ResourceRequest
from ripieno.cluster.launchers.cluster_state import NodeState
from ripieno.cluster.text_sanitizing import sanitize_text
from ripieno.orchestrator.controller.heartbeats import Heartbeats
from ripieno.orchestrator.controller.node_pools import get_cpu_pool, get_resource_kind
from ripieno.orchestrator.controller.run_queue import Entry
from ripieno.orchestrator.controller.scheduling_policy_inputs import count_allocated
from ripieno.orchestrator.controller.usage_and_quotas import Limits
from ripieno.orchestrator.scheduling.fair_share import compute_fair_shares
from ripieno.protos import controller_pb2 as pb

MAX_WAITING = 50
"""Waiting runs that are listed for each pool."""


def describe_pool_usage(
    name: str, size: int, taken: int, allocated: Sequence[Entry], order: Sequence[Entry], limits: Limits, run: str
) -> pb.Pool:
    """Describe a node pool.

    Args:
        taken: CPUs or GPUs that other Ray jobs hold.
        allocated: The runs with an allocation in any pool.
        order: The pool's waiting runs at the last scheduling pass.
        run: The run whose position is asked for, or "".
    """
    started = {entry.run for entry in allocated}
    holders = [entry for entry in allocated if entry.part == name]
    waiting = [entry for entry in order if entry.run not in started]
    beside_gpus = [
        _describe_run(entry, cpus)
        for entry in allocated
        if get_cpu_pool(entry.part) == name and (cpus := entry.resources.cpu_request.size(entry.workers))
    ]
    shared = max(0, size - taken - sum(holder.size for holder in beside_gpus))
    described = [*(_describe_run(entry, count_allocated(entry, size)) for entry in holders), *beside_gpus]
    return pb.Pool(
        name=name,
        size=size,
        allocated=sum(holder.size for holder in described),
        taken=taken,
        holders=described,
        waiting=[_describe_run(entry, entry.size(entry.least)) for entry in waiting[:MAX_WAITING]],
        waiting_count=len(waiting),
        position=next((number for number, entry in enumerate(waiting, start=1) if entry.run == run), 0),
        shares=_list_shares(get_resource_kind(name), shared, holders, waiting, limits),
    )


def _describe_run(entry: Entry, size: int) -> pb.PoolRun:
    user, why = sanitize_text(entry.user), sanitize_text(entry.why)
    return pb.PoolRun(run=entry.run, user=user, size=size, priority=entry.priority, since_s=entry.since_s, why=why)


def _list_shares(
    kind: str, size: int, holders: Sequence[Entry], waiting: Sequence[Entry], limits: Limits
) -> Iterator[pb.AccountShare]:
    """Yield each account's weighted max-min fair share of `size`, given the most that its runs and quota allow."""
    held, requested, demand = Counter[str](), Counter[str](), Counter[str]()
    for entry in holders:
        held[entry.account] += entry.size(entry.workers)
    for entry in waiting:
        requested[entry.account] += entry.size(entry.least)
    for entry in (*holders, *waiting):
        demand[entry.account] += entry.size(entry.most)
    quotas, weights = limits.list_quotas(demand, kind), {account: limits.get(account).share for account in demand}
    fair = compute_fair_shares({name: min(n, quotas.get(name, n)) for name, n in demand.items()}, weights, size)
    for account in sorted(demand):
        yield pb.AccountShare(
            account=sanitize_text(account),
            held=held[account],
            requested=requested[account],
            fair=fair.get(account, 0.0),
            weight=weights[account],
            quota=quotas.get(account),
        )


def describe_node(node: NodeState, allocated: Mapping[str, Entry], heartbeats: Heartbeats) -> pb.Node:
    """Describe a node. `allocated` has the runs with an allocation, by name."""
    described = pb.Node(name=node.name or node.host, address=node.host, cpus=node.total.cpu, gpus=node.total.gpu)
    described.gpu_type, described.memory_gb = node.total.labels.get(GPU_TYPE, ""), node.total.memory_gb
    other_cpus, other_gpus = node.taken.cpu, node.taken.gpu
    for run, held in sorted(node.held.items()):
        if run in allocated:
            ids = (heartbeats.latest(run) or pb.Progress()).gpu_ids.get(node.hostname, "") if held.gpu else ""
            user = sanitize_text(allocated[run].user)
            described.holders.add(run=run, user=user, cpus=held.cpu, gpus=held.gpu, gpu_ids=ids)
        else:  # a request to the autoscaler, or a run that has just ended
            other_cpus, other_gpus = other_cpus + held.cpu, other_gpus + held.gpu
    if other_cpus or other_gpus:
        described.holders.add(cpus=other_cpus, gpus=other_gpus)
    return described


def build_local_node(capacity: Mapping[str, int], memory_gb: float, allocated: Sequence[Entry]) -> NodeState:
    """Return the only node of a controller that uses its own machine."""
    held = {}
    for entry in allocated:
        size, cpus = entry.size(entry.workers), entry.resources.cpu_request.size(entry.workers)
        held[entry.run] = (
            ResourceRequest(cpus, size) if get_resource_kind(entry.kind) == "GPU" else ResourceRequest(size)
        )
    total = ResourceRequest(capacity.get("CPU", 0), capacity.get("GPU", 0), {}, memory_gb)
    return NodeState("", total, held=held, name=gethostname(), hostname=gethostname())

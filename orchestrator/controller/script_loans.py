"""The division of an attached run into the workers that its script's allocation holds and those that it queues for."""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

from ripieno.cluster.launchers import CannotFit, ResourceRequest
from ripieno.cluster.launchers.capacity_check import require_capacity
from ripieno.orchestrator.controller.admission_control import AdmissionRules
from ripieno.orchestrator.controller.autoscaling import get_max_capacity
from ripieno.orchestrator.controller.node_pools import get_resource_kind, match_pools, parse_host_labels
from ripieno.orchestrator.controller.resource_request import RunResources
from ripieno.orchestrator.controller.run_profiles import get_profile
from ripieno.orchestrator.controller.run_queue import Entry
from ripieno.orchestrator.runs.client.errors import Refused
from ripieno.orchestrator.runtime.workers.resource_reservations import get_worker_resources, list_initial_resources
from ripieno.orchestrator.spec import Spec
from ripieno.orchestrator.spec.multi_stage_specs import extract_stage


class Division(NamedTuple):
    """The resource request of a run. The other fields are those of `Attachment`."""

    queued: RunResources
    borrowed: int = 0
    is_self_sufficient: bool = False


def divide_run(
    spec: Spec, request: RunResources, script: Entry, rules: AdmissionRules, nodes: Mapping[str, ResourceRequest]
) -> Division:
    """Divide an admitted request, so that the run never waits for what its script holds.

    A run without GPUs that cannot start beside its script shares the script's CPUs, however few those are.

    Args:
        nodes: The resources of each node by name, if the cluster has a fixed size.

    Raises:
        Refused: The run needs GPUs, and fits neither into the script's allocation nor beside it.
    """
    stages = [spec, *(extract_stage(spec, number + 1) for number in range(len(spec.then)))]
    held = get_profile(script).stages[0].worker
    first = max(stage.section.initial_worker_count for stage in stages)
    inside = Division(request._replace(most=0), first, is_self_sufficient=True)
    if not _suits_node(request, script):
        division = Division(request)
    elif request.each and spec.resources.placement != "strict_pack":
        division = _borrow_workers(request, min(request.most, _count_places(spec, held)))
    elif all(_count_places(stage, held) >= stage.section.initial_worker_count for stage in stages):
        division = inside
    else:
        division = Division(request)
    if division.is_self_sufficient:
        return division
    obstacle = _explain_excess(division.queued, script, rules) or _explain_no_node(spec, division, script, nodes)
    if not obstacle:
        return division
    if get_resource_kind(request.kind) == "CPU" and spec.resources.per_worker.hosts == 1:
        return inside
    raise Refused(
        f"each worker needs {get_worker_resources(spec)}, but the script {script.run} holds {held}, and {obstacle}. "
        "Submit the script with the GPUs of one worker, or without GPUs"
    )


def _suits_node(request: RunResources, script: Entry) -> bool:
    if request.kind == get_resource_kind(request.kind):
        return True
    has_host = parse_host_labels(request.kind).items() <= parse_host_labels(script.kind).items()
    return has_host and bool(match_pools(request.kind, [script.part]))


def _count_places(spec: Spec, held: ResourceRequest) -> int:
    """Count the workers that fit into a script's resources. As in quotas, only the GPUs of a GPU worker count."""
    need = get_worker_resources(spec)
    if spec.resources.per_worker.hosts > 1:
        return 0
    if need.gpu and held.gpu < 1:
        return int(round(held.gpu / need.gpu, 6))
    return (ResourceRequest(0.0, need.gpu) if need.gpu else need).count_places(held)


def _borrow_workers(request: RunResources, borrowed: int) -> Division:
    if not borrowed:
        return Division(request)
    least = max(1, request.least - borrowed)
    queued = request._replace(base=0.0, cpus=0.0, least=least, most=request.most - borrowed)
    return Division(queued, borrowed, borrowed >= request.least)


def _explain_excess(request: RunResources, script: Entry, rules: AdmissionRules) -> str:
    """Name the quota or the capacity that the script and the request exceed together, or return ""."""
    kind = get_resource_kind(request.kind)
    needed = request.base + request.each * request.least
    held = script.amount(script.workers)
    quota = rules.limits.get(script.account).get_quota(kind)
    if kind == get_resource_kind(script.kind) and quota is not None and round(needed + held, 4) > quota:
        return f"the quota of {script.account} is {quota}"
    left = dict[str, float](get_max_capacity(rules.capacity, rules.grows_to))
    pools = match_pools(request.kind, left)
    size = max((left[pool] for pool in pools), default=0)
    left[script.part] = left.get(script.part, 0) - held
    if not rules.counts_cpus:
        left["CPU"] -= script.cpus_each * script.workers
    if needed <= size and all(round(left[pool] - needed, 4) < 0 for pool in pools):
        return f"the cluster has {size:g} {kind}s"
    return ""


def _explain_no_node(spec: Spec, division: Division, script: Entry, nodes: Mapping[str, ResourceRequest]) -> str:
    """Return a reason if the nodes can hold the queued workers only without the script, or else ""."""
    needs = list_initial_resources(spec)[division.borrowed + spec.has_aggregator if division.borrowed else 0 :]
    held = get_profile(script).stages[0].worker
    left = dict(nodes)
    for slot in script.placement.slots:
        if node := left.get(slot.node):
            left[slot.node] = node._replace(cpu=node.cpu - held.cpu, gpu=node.gpu - held.gpu)

    def fits(sizes: Mapping[str, ResourceRequest]) -> bool:
        try:
            require_capacity(needs, [*sizes.values()], "")
        except CannotFit:
            return False
        return True

    return "no node has enough left" if fits(nodes) and not fits(left) else ""

"""The resources that a run's processes reserve."""

from __future__ import annotations

import json
import os
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from secrets import token_hex

from ripieno.cluster.launchers import GPU_TYPE, READY_S, Member, ResourceRequest
from ripieno.cluster.node_memory.process_tags import ACCOUNT_VARIABLE, TRIALS_VARIABLE
from ripieno.orchestrator.spec import Spec
from ripieno.orchestrator.spec.shared_sections import Times

NODES_VARIABLE = "RIPIENO_NODES"
"""Environment variable with the node labels chosen by a controller, as JSON. Overrides the spec's labels."""

AGGREGATOR_NEEDS = ResourceRequest(cpu=0.5)  # aggregation runs on the CPU

NODE_WAIT_S = 1800.0
"""Default wait for resources. A cloud node may take this long to be allocated, boot and pull its image."""


def get_wait_limit_s(spec: Spec) -> float:
    """Return the time for which a run without a controller waits for the resources to start."""
    if spec.schedule.max_wait_h is not None:
        return 3600 * spec.schedule.max_wait_h
    return NODE_WAIT_S if spec.times.patience_s == Times().patience_s else max(READY_S, spec.times.patience_s)


def count_worker_hosts(spec: Spec) -> int:
    """Return the number of hosts per worker. Only a gang or a searched command can span several."""
    return spec.resources.per_worker.hosts if spec.trainer or (spec.search and spec.search.command) else 1


def get_worker_resources(spec: Spec) -> ResourceRequest:
    """Return the resources of one worker on each of its hosts."""
    each = spec.resources.per_worker
    # Ray's resolution is 0.0001.
    return ResourceRequest(
        round(each.cpu / each.hosts, 4), each.gpu / each.hosts, _get_labels(spec), each.memory_gb / each.hosts
    )


def get_aggregator_resources(spec: Spec) -> ResourceRequest:
    """Return the aggregator's resources, with the workers' node labels."""
    return AGGREGATOR_NEEDS._replace(labels=_get_labels(spec))


def list_initial_resources(spec: Spec) -> Sequence[ResourceRequest]:
    """Return the resources needed to start: the aggregator's, then one entry per initial worker and host.

    With `strict_pack` they are summed into one entry.
    """
    needs = _list_resources(spec, spec.section.initial_worker_count)
    if spec.resources.placement != "strict_pack":
        return needs
    cpus, gpus = sum(need.cpu for need in needs), sum(need.gpu for need in needs)
    return [ResourceRequest(cpus, gpus, _get_labels(spec), sum(need.memory_gb for need in needs))]


def list_max_resources(spec: Spec) -> Sequence[ResourceRequest]:
    """Return the resources of the aggregator and of the maximum number of workers."""
    return _list_resources(spec, spec.section.max_worker_count)


def assign_memory_accounts(spec: Spec, members: Iterable[Member]) -> Iterator[Member]:
    """Have a run's members on a node share their memory reservations. In a search, each worker counts alone."""
    run = token_hex(6)
    trials = {TRIALS_VARIABLE: "1"} if spec.searches_objective else {}
    for number, member in enumerate(members):
        account = f"{run}.{number}" if spec.search and not member.is_aggregator else run
        yield replace(member, environment={**member.environment, **trials, ACCOUNT_VARIABLE: account})


def _list_resources(spec: Spec, workers: int) -> Sequence[ResourceRequest]:
    return [
        *([get_aggregator_resources(spec)] if spec.has_aggregator else []),
        *([get_worker_resources(spec)] * (0 if spec.served else workers * count_worker_hosts(spec))),
    ]


def _get_labels(spec: Spec) -> Mapping[str, str]:
    if (chosen := os.environ.get(NODES_VARIABLE)) is not None:
        labels: dict[str, str] = json.loads(chosen)
        return labels
    per_worker = spec.resources.per_worker
    return per_worker.labels if per_worker.gpu_type is None else {GPU_TYPE: per_worker.gpu_type, **per_worker.labels}

"""Autoscaling: requests for more nodes on behalf of queued runs."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from itertools import islice

from ripieno.cluster.launchers import ResourceRequest
from ripieno.cluster.launchers.node_labels import NODE_ID, exclude_values
from ripieno.cluster.launchers.ray_demand import Gangs
from ripieno.cluster.launchers.ray_reservations_and_actors import Outlook
from ripieno.orchestrator.controller.heartbeats import Heartbeats
from ripieno.orchestrator.controller.node_pools import count_pools, get_resource_kind, match_pools, parse_pool_labels
from ripieno.orchestrator.controller.resource_request import RunResources
from ripieno.orchestrator.controller.run_accounting import count_allocated
from ripieno.orchestrator.controller.run_profiles import get_profile
from ripieno.orchestrator.controller.run_queue import Entry, has_allocation
from ripieno.orchestrator.controller.usage_and_quotas import Limits
from ripieno.orchestrator.runs.client.run_status import Status
from ripieno.orchestrator.runtime.workers.worker_scaling import MIN_PENDING

UNLIMITED = {"CPU": 1_000_000, "GPU": 1_000_000}
"""The limits of a cluster whose autoscaler alone decides which nodes it adds, and how many."""

MAX_GANGS = 100
"""Waiting runs per pool whose demand is stated at a time."""


def add_future_pools(available: Mapping[str, int], grows_to: Mapping[str, int], kinds: Iterable[str]) -> dict[str, int]:
    """Add an empty pool for each selector that matches none, if the autoscaler may have such nodes."""
    missing = [kind for kind in {*kinds} if not match_pools(kind, available)] if grows_to == UNLIMITED else []
    return {**available, **dict.fromkeys(sorted(missing), 0)}


def get_max_capacity(available: Mapping[str, int], grows_to: Mapping[str, int]) -> Mapping[str, int]:
    """Return the maximum size of each node pool. `grows_to` maps pool selectors to CPU or GPU limits."""
    return {
        part: max([count, *(limit for words, limit in grows_to.items() if match_pools(words, [part]))])
        for part, count in available.items()
    }


class Autoscaling:
    """Client of the cluster's autoscaler.

    Args:
        limits: Limits by pool selector; empty disables autoscaling.
        ask: Replaces the demand; see `Demand.update`.
        nodes: The present nodes, if they are known.

    Attributes:
        outlooks: By waiting run, the state of its demand.
    """

    def __init__(
        self,
        limits: Mapping[str, int] = {},
        ask: Callable[[Gangs], Mapping[str, Outlook]] = lambda _: {},
        nodes: Sequence[ResourceRequest] = (),
    ) -> None:
        self.limits, self._ask, self._nodes = limits, ask, nodes
        self._holds: dict[tuple[RunResources, str], bool] = {}  # until the next `serve`
        self.outlooks: Mapping[str, Outlook] = {}

    def _can_hold(self, run: Entry, part: str) -> bool:
        """Return False if a waiting run needs a larger node than the pool has now, which the autoscaler must add."""
        if not (self.limits and self._nodes) or has_allocation(run):
            return True
        if (key := (run.resources, part)) not in self._holds:
            nodes = [node for node in self._nodes if count_pools([node]).get(part)]
            self._holds[key] = all(
                any(
                    need.cpu <= node.cpu and need.gpu <= node.gpu and need.memory_gb <= node.memory_gb for node in nodes
                )
                for need in list_bundles(run)
            )
        return self._holds[key]

    def serve(
        self,
        entries: Mapping[str, Sequence[Entry]],
        available: Mapping[str, int],
        unusable: Sequence[str] = (),
        missing: Mapping[str, int] = {},
    ) -> None:
        """State the demand of the waiting runs, and of those that have lost workers.

        Args:
            entries: By node pool and in order of precedence, the runs that are within their quotas.
            available: Current size of each pool.
            unusable: Ray's IDs of the nodes that are out of service.
            missing: The result of `count_missing_workers`. Each of those workers is a gang of its own.
        """
        max_capacity, gangs = get_max_capacity(available, self.limits), {}
        for part, runs in entries.items():
            if not (growing := [words for words in self.limits if match_pools(words, [part])]):
                continue
            for run in islice(_select_waiting(runs, max_capacity.get(part, 0)), MAX_GANGS):
                # Ray would spread a gang over several pools, where a run cannot start, and so see no demand.
                is_split = sum(available[pool] > 0 for pool in match_pools(run.kind, available)) > 1
                labels = parse_pool_labels(part if is_split and self._can_hold(run, part) else min(growing, key=len))
                bundles = list_bundles(run)
                if run.status is Status.RUNNING:
                    labels = parse_pool_labels(part)
                    bundles = bundles[(run.workers - run.least) * run.hosts :]
                if unusable:
                    labels[NODE_ID] = exclude_values(unusable)
                gangs[run.run] = [need._replace(labels={**labels, **need.labels}) for need in bundles]
            labels = parse_pool_labels(part) | ({NODE_ID: exclude_values(unusable)} if unusable else {})
            for name, bundles in islice(_select_missing(runs, missing, max_capacity.get(part, 0)), MAX_GANGS):
                gangs[name] = [need._replace(labels={**labels, **need.labels}) for need in bundles]
        self.outlooks = self._ask(gangs)
        self._holds = {}


def count_missing_workers(entries: Sequence[Entry], limits: Limits, heartbeats: Heartbeats) -> dict[str, int]:
    """Return the further workers that each running elastic search could use next, within its account's quota."""
    used = defaultdict[tuple[str, str], float](float)
    for entry in entries:
        used[entry.account, get_resource_kind(entry.kind)] += count_allocated(entry)
    missing = {}
    for entry in entries:
        if entry.status is not Status.RUNNING or entry.least >= entry.most or not get_profile(entry).requests_nodes:
            continue
        kind = get_resource_kind(entry.kind)
        count = min(MIN_PENDING, entry.most - entry.workers)
        if (wanted := heartbeats.get_state(entry.run).wanted_workers) is not None:
            count = min(count, wanted - entry.workers)
        if (quota := limits.get(entry.account).get_quota(kind)) is not None:
            count = min(count, int(round((quota - used[entry.account, kind]) / entry.each, 4)))
        if count > 0:
            missing[entry.run] = count
            used[entry.account, kind] += count * entry.each
    return missing


def _select_missing(
    runs: Sequence[Entry], missing: Mapping[str, int], limit: int
) -> Iterator[tuple[str, Sequence[ResourceRequest]]]:
    """Yield a name and the bundles of each missing worker that fits beside all runs in a pool of the maximum size."""
    size = sum(count_allocated(run) or run.amount(run.least) for run in runs) if missing else 0.0
    for run in runs:
        for number in range(missing.get(run.run, 0)):
            if size + run.each <= limit:
                size += run.each
                yield f"{run.run} worker {run.workers + number}", list_bundles(run)[-run.hosts :]


def _select_waiting(runs: Sequence[Entry], limit: int) -> Iterator[Entry]:
    """Yield the runs that lack workers, and fit beside the others in a pool of the maximum size."""
    size = sum(run.amount(run.least) for run in runs if run.status is not Status.WAITING)
    for run in runs:
        if run.status is Status.WAITING and size + run.amount(run.least) <= limit:
            size += run.amount(run.least)
            yield run
        elif run.status is Status.RUNNING and run.workers < run.least:
            yield run


def list_bundles(run: Entry) -> Sequence[ResourceRequest]:
    """Return the resource bundles with which a run starts, each of which must fit on one node."""
    labels, on_gpus = parse_pool_labels(run.kind), get_resource_kind(run.kind) == "GPU"
    if not run.each and (stages := get_profile(run).stages):  # a chain's entry has only the totals of its largest stage
        gangs = (stage.bundles for stage in stages)
        return max(gangs, key=lambda gang: sum(need.gpu if on_gpus else need.cpu for need in gang))
    cpus, gpus, shared_cpus = (run.cpus_each, run.each, run.cpus) if on_gpus else (run.each, 0.0, run.base)
    worker = ResourceRequest(round(cpus / run.hosts, 4), gpus / run.hosts, labels, run.memory_each / run.hosts)
    bundles = [ResourceRequest(shared_cpus, 0.0, labels), *[worker] * (run.least * run.hosts)]
    return [bundle for bundle in bundles if bundle.bundle]

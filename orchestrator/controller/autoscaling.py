"""Autoscaling: requests for more nodes on behalf of queued runs."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import lru_cache
from itertools import chain, islice

from ripieno.cluster.launchers import ResourceRequest
from ripieno.cluster.launchers.ray_demand import Gangs
from ripieno.cluster.launchers.ray_reservations_and_actors import Outlook
from ripieno.orchestrator.client.run_status import Status
from ripieno.orchestrator.controller.node_pools import get_resource_kind, match_pools, parse_pool_labels
from ripieno.orchestrator.controller.run_queue import Entry
from ripieno.orchestrator.errors import BadInput
from ripieno.orchestrator.spec.multi_stage_specs import extract_stage
from ripieno.orchestrator.spec.stored_spec_loading import parse_stored
from ripieno.orchestrator.workers.resource_reservations import list_initial_resources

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

    Attributes:
        outlooks: By waiting run, the state of its demand.
    """

    def __init__(
        self, limits: Mapping[str, int] = {}, ask: Callable[[Gangs], Mapping[str, Outlook]] = lambda _: {}
    ) -> None:
        self.limits, self._ask = limits, ask
        self.outlooks: Mapping[str, Outlook] = {}

    def serve(self, entries: Mapping[str, Sequence[Entry]], available: Mapping[str, int]) -> None:
        """State the demand of the waiting runs. A run that has started states its own.

        Args:
            entries: By node pool and in order of precedence, the runs that are within their quotas.
            available: Current size of each pool.
        """
        if self.limits:
            max_capacity = get_max_capacity(available, self.limits)
            waiting = (islice(_select_waiting(runs, max_capacity[part]), MAX_GANGS) for part, runs in entries.items())
            self.outlooks = self._ask({run.run: list_bundles(run) for run in chain.from_iterable(waiting)})


def _select_waiting(runs: Sequence[Entry], limit: int) -> Iterator[Entry]:
    """Yield the waiting runs that fit beside the others in a pool of the maximum size, with their fewest workers."""
    size = sum(run.size(run.least) for run in runs if run.status is not Status.WAITING)
    for run in runs:
        if run.status is Status.WAITING and size + run.size(run.least) <= limit:
            size += run.size(run.least)
            yield run


def list_bundles(run: Entry) -> Sequence[ResourceRequest]:
    """Return the resource bundles with which a run starts, each of which must fit on one node."""
    labels, on_gpus = parse_pool_labels(run.kind), get_resource_kind(run.kind) == "GPU"
    if not run.each:  # a chain's entry has only the totals of its largest stage
        with suppress(ValueError, BadInput):
            return _list_largest_stage(json.dumps(run.spec), on_gpus)
    cpus, gpus, shared_cpus = (run.cpus_each, run.each, run.cpus) if on_gpus else (run.each, 0.0, run.base)
    worker = ResourceRequest(round(cpus / run.hosts, 4), gpus / run.hosts, labels, run.memory_each / run.hosts)
    bundles = [ResourceRequest(shared_cpus, 0.0, labels), *[worker] * (run.least * run.hosts)]
    return [bundle for bundle in bundles if bundle.bundle]


@lru_cache(maxsize=4 * MAX_GANGS)
def _list_largest_stage(stored: str, on_gpus: bool) -> Sequence[ResourceRequest]:
    spec = parse_stored(json.loads(stored))
    stages = [spec, *(extract_stage(spec, number) for number in range(1, len(spec.then) + 1))]
    gangs = map(list_initial_resources, stages)
    return max(gangs, key=lambda gang: sum(need.gpu if on_gpus else need.cpu for need in gang))

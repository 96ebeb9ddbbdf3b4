"""Autoscaling: requests for more nodes on behalf of queued runs."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence, Set
from math import ceil

from ripieno.cluster.launchers import ResourceRequest
from ripieno.orchestrator.controller.node_pools import get_resource_kind, match_pools, parse_pool_labels
from ripieno.orchestrator.controller.run_queue import Entry
from ripieno.orchestrator.controller.scheduling_policy_inputs import has_allocation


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
        ask: Replaces the standing resource request, and returns whether that succeeded.
    """

    def __init__(
        self, limits: Mapping[str, int] = {}, ask: Callable[[Sequence[ResourceRequest]], bool] = lambda _: True
    ) -> None:
        self.limits, self._request = limits, ask
        self._requested: Sequence[ResourceRequest] | None = None

    def serve(self, entries: Mapping[str, Sequence[Entry]], available: Mapping[str, int], running: Set[str]) -> None:
        """Request the capacity that runs lack. The request stays until they use it, or the idle nodes would be removed.

        Args:
            entries: By node pool, the runs that are within their quotas.
            available: Current size of each pool.
            running: Runs that have made progress.
        """
        if not self.limits:
            return
        max_capacity = get_max_capacity(available, self.limits)
        unmet = [
            need
            for part, runs in entries.items()
            for need in _list_unmet_needs(runs, available[part], max_capacity[part], running)
        ]
        if unmet != self._requested and self._request(unmet):
            self._requested = unmet

    def invalidate_request(self) -> None:
        """Send the request again next time, because an unreachable cluster may have lost it."""
        self._requested = None


def _list_unmet_needs(
    runs: Sequence[Entry], available: int, limit: int, running: Set[str]
) -> Sequence[ResourceRequest]:
    """Return all that these runs need of a pool, up to its maximum, or () if they are all making progress.

    Elastic runs count with their minimum number of workers.
    """
    size, counted = 0, list[Entry]()
    for run in sorted(runs, key=lambda run: not has_allocation(run)):
        if size + run.size(run.least) <= limit:
            size += run.size(run.least)
            counted.append(run)
    if size <= available and all(run.run in running for run in counted):
        return ()
    return [need for run in counted for need in _list_bundles(run)]


def _list_bundles(run: Entry) -> Sequence[ResourceRequest]:
    """Return a run's resource bundles, each of which must fit on one node."""
    labels, on_gpus = parse_pool_labels(run.kind), get_resource_kind(run.kind) == "GPU"
    workers = [run.each / run.hosts] * run.least * run.hosts if run.each else []
    others = [min(1.0, run.base - number) for number in range(ceil(run.base))]
    return [
        ResourceRequest(0.0 if on_gpus else amount, amount if on_gpus else 0.0, labels) for amount in workers + others
    ]

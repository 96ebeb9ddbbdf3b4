"""Bundles: several simulated clients in one work item, each trained exactly as it would be alone.

A bundle saves the overhead of work items, but is dealt before its clients' times are known. Bundles therefore come in
waves that shrink, so that a worker that is ahead takes more of the small ones. A round is bundled only if the previous
round's times predict that it ends sooner. The weights do not depend on that choice.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from heapq import heapreplace
from typing import Any

from msgspec import Struct

from ripieno.orchestrator.engine.core.messages import Counts, Place, WorkResult
from ripieno.orchestrator.runtime.strategy.worker_operation_request import WorkRequest

BUNDLE = "local_update_bundle"

OVERHEAD_S = 0.002
"""The time that a worker loses between two work items."""

MIN_PACE_S = 1e-12  # a coarse clock can report no time at all
MIN_SAVING = 0.03
MAX_BUNDLE_S = 1.0  # bounds the work that a lost worker takes with it
MAX_BUNDLE_CLIENTS = 250

WAVE_SHARE = 0.75
"""A wave keeps the slowest worker busy for this part of the round's remaining time."""

LAST_WAVE_S = 10 * OVERHEAD_S
"""With less time left, a further wave would cost more than it could balance."""

SIMILAR = 1.25
"""If sizes are not known in advance, clients count as equal while the largest is at most this many smallest ones."""


class ClientBundling(Struct):
    """The state of the bundling. A client's cost is its number of samples, or 1 if all take the same steps.

    Attributes:
        paces_s: By worker, the seconds per unit of cost in its latest round.
        smallest, largest: The extreme sample counts so far.
        ids: In a bundled round, the work id that each client would have had alone. Updates are summed in that order.
        unfinished: Clients that failed in a bundle. They are repeated alone, which reports their errors.
    """

    paces_s: dict[str, float] = {}
    smallest: float = 0.0
    largest: float = 0.0
    ids: dict[str, int] = {}
    unfinished: list[str] = []

    def record(self, updates: Iterable[WorkResult], *, equal_steps: bool) -> None:
        """Record the times of single clients' results."""
        totals: dict[str, tuple[float, float]] = {}
        for _, result, _ in updates:
            samples = result.metrics["samples"]
            self.smallest = min(self.smallest or samples, samples)
            self.largest = max(self.largest, samples)
            seconds, cost = totals.get(result.worker, (0.0, 0.0))
            totals[result.worker] = seconds + result.computed_s, cost + (1.0 if equal_steps else samples)
        self.paces_s |= {worker: seconds / cost for worker, (seconds, cost) in totals.items()}

    def plan(
        self, clients: Sequence[str], sizes: Sequence[float], workers: Collection[str], *, equal_steps: bool
    ) -> Sequence[Sequence[str]]:
        """Return the bundles of a round, or none if single clients are expected to be as fast."""
        self.paces_s = {worker: pace_s for worker, pace_s in self.paces_s.items() if worker in workers}
        is_predictable = equal_steps or sizes or self.largest <= SIMILAR * self.smallest
        if not (is_predictable and 0 < len(workers) == len(self.paces_s) < len(clients)):
            return ()
        costs = {client: 1.0 if equal_steps else sizes[int(client)] if sizes else self.largest for client in clients}
        paces_s = sorted(self.paces_s.values(), reverse=True)
        bundles = [bundle for wave in _split_into_waves(costs, paces_s) for bundle in _deal(wave, len(workers))]
        bundled_s = _predict_round_s((sum(map(costs.__getitem__, bundle)) for bundle in bundles), paces_s)
        is_faster = bundled_s < (1 - MIN_SAVING) * _predict_round_s(costs.values(), paces_s)
        return bundles if is_faster and len(bundles) < len(clients) else ()


def _split_into_waves(costs: Mapping[str, float], paces_s: Sequence[float]) -> Iterator[dict[str, float]]:
    """Yield the clients, largest first, in waves of one bundle per worker. `paces_s` starts with the slowest."""
    workers = len(paces_s)
    slowest_s = max(paces_s[0], MIN_PACE_S)
    speed = sum(1 / max(pace_s, MIN_PACE_S) for pace_s in paces_s)
    left = sum(costs.values())
    waiting = sorted(costs, key=costs.__getitem__)
    while waiting:
        left_s = left / speed
        is_last = left_s <= LAST_WAVE_S
        room = workers * min(WAVE_SHARE * left_s, MAX_BUNDLE_S) / slowest_s
        wave: dict[str, float] = {}
        while waiting and len(wave) < workers * MAX_BUNDLE_CLIENTS and (is_last or room > 0 or len(wave) < workers):
            client = waiting.pop()
            wave[client] = costs[client]
            room -= costs[client]
            left -= costs[client]
        yield wave


def _deal(costs: Mapping[str, float], count: int) -> list[list[str]]:
    """Give each client, largest first, to the lightest of `count` bundles."""
    bundles: list[list[str]] = [[] for _ in range(count)]
    loads = [(0.0, number) for number in range(count)]
    for client in sorted(costs, key=costs.__getitem__, reverse=True):
        load, number = loads[0]
        bundles[number].append(client)
        heapreplace(loads, (load + costs[client], number))
    return [bundle for bundle in bundles if bundle]


def _predict_round_s(costs: Iterable[float], paces_s: Sequence[float]) -> float:
    """Return the time of work items that each go to the first free worker."""
    ends_s = [(0.0, number) for number in range(len(paces_s))]
    for cost in costs:
        end_s, number = ends_s[0]
        heapreplace(ends_s, (end_s + cost * paces_s[number] + OVERHEAD_S, number))
    return max(ends_s)[0]


def pack_requests(requests: Mapping[str, WorkRequest]) -> WorkRequest:
    """Merge the clients' requests. Their inputs, outputs and metrics get the suffix ".<client>", except "weights"."""
    inputs = {
        name if name == "weights" else f"{name}.{client}": ref
        for client, request in requests.items()
        for name, ref in request.inputs.items()
    }
    params = {"each": [request.params for request in requests.values()]}
    return WorkRequest(BUNDLE, inputs, params, Place(), Counts.QUORUM)


def unpack_result(completed: WorkResult) -> tuple[list[WorkResult], list[str]]:
    """Return a bundle's results as those of single clients, and the clients that have none."""
    work, result, dispatched_s = completed
    each: Any = work.params["each"]
    inputs, outputs, metrics = map(_split_by_client, (work.inputs, result.outputs, result.metrics))
    finished = []
    for params in each:
        if (client := params["client"]) in outputs:
            own_inputs = {"weights": work.inputs["weights"], **inputs.get(client, {})}
            single = work._replace(kind="local_update", inputs=own_inputs, params=params)
            share_s = result.computed_s / len(outputs)
            answer = result._replace(outputs=outputs[client], metrics=metrics[client], computed_s=share_s)
            finished.append(WorkResult(single, answer, dispatched_s))
    return finished, [params["client"] for params in each if params["client"] not in outputs]


def _split_by_client(values: Mapping[str, Any]) -> dict[str, dict[str, Any]]:
    split: dict[str, dict[str, Any]] = {}
    for key, value in values.items():
        name, _, client = key.rpartition(".")
        split.setdefault(client, {})[name] = value
    return split

"""Each client's part in a federation, accumulated from event batches. Pure."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from ripieno.orchestrator.engine.core.messages import Actions, Counts, WorkResult
from ripieno.orchestrator.federate.strategy.client_bundling import BUNDLE, unpack_result
from ripieno.orchestrator.federate.strategy.settings_and_metrics import METRIC
from ripieno.orchestrator.federate.strategy.synchronous_rounds import list_clients, split_client_results


@dataclass(slots=True)
class ClientStatistics:
    """One client. `weight` sums its fractions of the rounds' weights; `samples` and `loss` are of its last update."""

    updates: int = 0
    failures: int = 0
    weight: float = 0.0
    samples: float | None = None
    loss: float | None = None


class ClientTracker:
    """The statistics of the clients that have taken part so far."""

    def __init__(self) -> None:
        self.clients = defaultdict[str, ClientStatistics](ClientStatistics)

    def label(self, labels: Mapping[str, str]) -> dict[str, ClientStatistics]:
        """Return the statistics by the clients' labels, where they have any."""
        return {labels.get(client, client): statistics for client, statistics in self.clients.items()}

    def observe(self, actions: Actions) -> None:
        for completed in actions.completed:
            work = completed.work
            if work.kind == BUNDLE:
                for single in unpack_result(completed)[0]:
                    self._add_updates(single)
            elif work.counts is Counts.QUORUM and ("client" in work.params or "clients" in work.params):
                self._add_updates(completed)
            elif completed.result.failure is None:
                self._add_weights(completed)

    def _add_updates(self, completed: WorkResult) -> None:
        work, result, _ = completed
        results: Any = [(name, result.metrics, result.failure) for name in list_clients(work)]
        for name, metrics, failure in (
            split_client_results(completed) if "clients" in work.params and not result.failure else results
        ):
            client = self.clients[name]
            if failure is not None:
                client.failures += 1
            elif "samples" in metrics:
                client.loss = metrics.get("loss", metrics.get(f"{METRIC}loss"))
                client.samples = metrics["samples"]

    def _add_weights(self, completed: WorkResult) -> None:
        params: Any = completed.work.params
        if completed.work.kind == "secure_sum":
            given = list(params["there"].items())
        elif completed.work.kind == "combine" and not any(
            update["client"] not in self.clients for update in params["updates"]
        ):
            given = [(update["client"], update["weight"]) for update in params["updates"]]
        else:  # including the step that applies a secure sum
            return
        total = sum(weight for _, weight in given) or 1.0
        for name, weight in given:
            self.clients[name].updates += 1
            self.clients[name].weight += completed.result.metrics.get(f"lambda.{name}", weight / total)

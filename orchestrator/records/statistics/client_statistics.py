"""Each client's part in a federation, accumulated from event batches. Pure."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping
from dataclasses import dataclass

from ripieno.orchestrator.engine.core.messages import Actions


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
        for name, has_failed, samples, loss in actions.client_updates:
            client = self.clients[name]
            if has_failed:
                client.failures += 1
            elif samples is not None:
                client.samples, client.loss = samples, loss
        for name, share in actions.client_shares:
            if name in self.clients:  # the step that applies a secure sum names no client
                self.clients[name].updates += 1
                self.clients[name].weight += share

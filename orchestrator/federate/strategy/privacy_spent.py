"""Per-client DP-SGD step counts, from which the privacy loss ε is computed."""

from __future__ import annotations

from collections.abc import Iterator, Mapping

from msgspec import Struct

from ripieno.orchestrator.engine.core.messages import WITHHELD

CLIPPED = "clipped_samples"
"""The metric that marks a DP-SGD update: the fraction of per-sample gradients that were clipped."""


class PrivateStepCounts(Struct):
    """Each client's number of samples and its total DP-SGD steps over all counted updates."""

    samples: dict[str, float] = {}
    steps: dict[str, float] = {}

    def add(self, client: str, metrics: Mapping[str, float]) -> None:
        """Record an update from its metrics."""
        if CLIPPED in metrics or WITHHELD in metrics:
            self.samples[client] = metrics["samples"]
            self.steps[client] = self.steps.get(client, 0.0) + metrics["steps"]

    def iter_worst_cases(self) -> Iterator[tuple[float, float]]:
        """Yield (samples, steps) of the worst-case clients: no other has fewer samples and more steps."""
        steps = 0.0
        for client in sorted(self.samples, key=lambda client: (self.samples[client], -self.steps[client])):
            if self.steps[client] > steps:
                steps = self.steps[client]
                yield self.samples[client], steps

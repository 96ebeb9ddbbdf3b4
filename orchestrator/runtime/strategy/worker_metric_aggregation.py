"""Aggregation of the metrics in workers' results: weighted means, step hooks' metrics and compressed sizes."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence

from msgspec import Struct

from ripieno.orchestrator.engine.core.messages import HOOK_PREFIXES

SENT, FULL = "sent_bytes", "full_bytes"
"""Metrics of a compressed result: its size, and its uncompressed size."""

MIN_STEP_LENGTH = 1e-30
"""The smallest effective step length by which an update can be divided to recover a gradient."""


class Traffic(Struct):
    """Total compressed and uncompressed bytes of the counted results. Both are 0 without compression."""

    sent: float = 0.0
    full: float = 0.0

    def add(self, answers: Iterable[Mapping[str, float]]) -> None:
        """Add the sizes from each result's metrics."""
        for metrics in answers:
            self.sent += metrics.get(SENT, 0.0)
            self.full += metrics.get(FULL, 0.0)

    @property
    def metrics(self) -> Mapping[str, float]:
        """The running totals, as metrics to log."""
        return {"sent_megabytes": self.sent / 1e6, "sent_share": self.sent / self.full} if self.full else {}

    def rows(self) -> Sequence[tuple[str, str]]:
        """Return (label, text) rows for the summary."""
        if not self.full:
            return ()
        return [("traffic", f"{self.sent / 1e6:,.2f} MB, {self.sent / self.full:.3f} of the uncompressed size")]


def select_hook_metrics(metrics: Mapping[str, float]) -> dict[str, float]:
    return {name: value for name, value in metrics.items() if name.startswith(HOOK_PREFIXES)}


def weighted_mean(pairs: Iterable[tuple[float, float]]) -> float:
    """Return the mean of one or more (value, weight >= 0) pairs, summed in order; unweighted if all weights are 0."""
    pairs = list(pairs)
    if not (total := sum(weight for _, weight in pairs)):
        return sum(value for value, _ in pairs) / len(pairs)
    return sum(value * weight for value, weight in pairs) / total

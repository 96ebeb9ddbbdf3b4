"""Per-client DP-SGD step counts, from which the privacy loss ε is computed."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping

from msgspec import Struct

from ripieno.orchestrator.engine.core.messages import WITHHELD

CLIPPED = "clipped_samples"
"""The metric that marks a DP-SGD update: the fraction of per-sample gradients that were clipped."""


class PrivateStepCounts(Struct):
    """Each client's number of samples and its total DP-SGD steps over all counted updates.

    Attributes:
        repeated: By number of samples, a bound on a client's steps in the rounds that a resume has repeated.
    """

    samples: dict[str, float] = {}
    steps: dict[str, float] = {}
    repeated: dict[int, float] = {}

    def add(self, client: str, metrics: Mapping[str, float]) -> None:
        """Record an update from its metrics."""
        if _is_private(metrics):
            self.samples[client] = metrics["samples"]
            self.steps[client] = self.steps.get(client, 0.0) + metrics["steps"]

    def add_repeated(self, results: Iterable[Mapping[str, float]], rounds: int) -> None:
        """Record the updates among the discarded results of this many rounds. They name no client, only its size."""
        by_size: dict[int, list[float]] = {}
        for metrics in filter(_is_private, results):
            by_size.setdefault(int(metrics["samples"]), []).append(metrics["steps"])
        for samples, steps in by_size.items():
            self.repeated[samples] = self.repeated.get(samples, 0.0) + sum(sorted(steps)[-rounds:])

    def count_steps(self, client: str) -> float:
        """Return a bound on a client's steps so far."""
        if client not in self.samples:
            return max(self.repeated.values(), default=0.0)
        return self.steps[client] + self.repeated.get(int(self.samples[client]), 0.0)

    def iter_worst_cases(self) -> Iterator[tuple[float, float]]:
        """Yield (samples, steps) of the worst-case clients: no other has fewer samples and more steps."""
        cases = [
            *((samples, self.count_steps(client)) for client, samples in self.samples.items()),
            *self.repeated.items(),
        ]
        most = 0.0
        for samples, steps in sorted(cases, key=lambda case: (case[0], -case[1])):
            if steps > most:
                most = steps
                yield samples, steps


def _is_private(metrics: Mapping[str, float]) -> bool:
    return CLIPPED in metrics or WITHHELD in metrics

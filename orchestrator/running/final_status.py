"""The final status and outputs of a run, collected as they are produced."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field
from traceback import format_exc
from typing import Literal

import structlog

from ripieno.orchestrator.summary.run_statistics import Summary, select_latest_metrics
from ripieno.orchestrator.verbs.registry import Results

_log = structlog.get_logger()


@dataclass(slots=True)
class RunEnd:
    """The final status and outputs of a run.

    Attributes:
        weights_sha256: Hash of the model, once it is saved.
        final_metrics: Metrics of the saved model.
        missing: Summary rows (label, reason) for outputs that could not be produced.
    """

    outcome: Literal["done", "failed", "interrupted"]
    reason: str = ""
    weights_sha256: str = ""
    final_metrics: Mapping[str, float] | None = None
    results: Results = field(default_factory=Results)
    missing: list[tuple[str, str]] = field(default_factory=list)

    def metrics(self, summary: Summary) -> Mapping[str, float]:
        """Return the saved model's metrics, or the latest value of each metric if there is no model."""
        return select_latest_metrics(summary.metrics) if self.final_metrics is None else self.final_metrics

    def training_loss(self, summary: Summary) -> Mapping[str, float]:
        """Return the last round's loss, which belongs to earlier weights. Empty if `metrics` already includes it."""
        return {} if self.final_metrics is None else {n: v for n, v in summary.metrics.items() if n == "loss"}

    @contextmanager
    def tolerate_failure(self, artifact: str) -> Iterator[None]:
        """Record an exception from an optional step in `missing` instead of failing the run."""
        try:
            yield
        except Exception as error:
            # `exc_info` would log locals, including passwords
            _log.warning("not_written", what=artifact, exception=format_exc())
            self.missing.append(("not written", f"{artifact}: {type(error).__name__}: {error}"))

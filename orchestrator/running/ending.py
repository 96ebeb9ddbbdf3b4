"""What an engine leaves of a run, as it comes together."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field
from traceback import format_exc
from typing import Literal

import structlog

from orchestrator.outcome.summary import Summary, newest_figures
from orchestrator.verbs import Results

_log = structlog.get_logger()


@dataclass(slots=True)
class Ending:
    """What an engine leaves of a run. weights_sha256: of the model, once it is saved; figures: of these weights.

    missing: what could not be made, though the model was, for the report: what, and why.
    """

    outcome: Literal["done", "failed", "interrupted"]
    reason: str = ""
    weights_sha256: str = ""
    figures: Mapping[str, float] | None = None
    results: Results = field(default_factory=Results)
    missing: list[tuple[str, str]] = field(default_factory=list)

    def metrics(self, summary: Summary) -> Mapping[str, float]:
        """Of the model that is left; where there is none, the newest of each name."""
        return newest_figures(summary.metrics) if self.figures is None else self.figures

    def training_loss(self, summary: Summary) -> Mapping[str, float]:
        """The last round's, which is of an earlier version; nothing where it is among the metrics, or there is none."""
        return {} if self.figures is None else {n: v for n, v in summary.metrics.items() if n == "loss"}

    @contextmanager
    def noting(self, what: str) -> Iterator[None]:
        """Around what may go wrong, in the user's code or in ours, without costing the run."""
        try:
            yield
        except Exception as error:
            _log.warning("not_written", what=what, exception=format_exc())  # `exc_info` shows locals, passwords too
            self.missing.append(("not written", f"{what}: {type(error).__name__}: {error}"))

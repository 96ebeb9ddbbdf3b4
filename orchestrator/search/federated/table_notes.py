"""The warnings about the trials of a federated search, and the method that each of them ran."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from typing import Any

from ripieno._shared.warning_kinds import Warn, WarningText
from ripieno.cluster.text_sanitizing import sanitize_text
from ripieno.orchestrator.runtime.user_code.written_files import format_paths
from ripieno.orchestrator.search.strategy.trial_records import UNTRAINED, Trial
from ripieno.orchestrator.spec import Federate
from ripieno.orchestrator.spec.federated_search import configure_federation


def find_federation(base: Federate, config: Mapping[str, Any]) -> Federate | None:
    """Return a trial's `federate` section, or None if the trial has failed because that is invalid."""
    with suppress(ValueError):
        return Federate.model_validate(configure_federation(base, config))
    return None


def list_trial_warnings(trials: Sequence[Trial]) -> Iterator[WarningText]:
    """Yield the warnings about a comparison of these trials."""
    writers = Counter(path for trial in trials for path in trial.written)
    if shared := sorted(sanitize_text(path) for path, count in writers.items() if count > 1):
        yield WarningText(
            f"several trials wrote {format_paths(shared)}. If the app reads these files, its results are wrong. Use "
            "Context.state, or a new folder below the working directory, which is each trial's own"
        )
    if count := sum(UNTRAINED in trial.final for trial in trials):
        yield Warn.WEAKER.text(f"most clients never trained in {count:,} of {len(trials):,} trials")

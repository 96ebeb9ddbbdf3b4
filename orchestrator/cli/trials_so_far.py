"""The summary that `show` gives of a search without results."""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import msgspec

from ripieno.cluster.text_sanitizing import sanitize_text
from ripieno.orchestrator.engine.storage.run_folder import RunFolder
from ripieno.orchestrator.errors import RipienoError

KEY = "so_far"
MAX_CHARS = 1000


class TrialsSoFar(msgspec.Struct, omit_defaults=True):
    """The number of `trials` by status, and the best one; or the `problem` with reading them."""

    trials: dict[str, int] = {}
    metric: str = ""
    best_trial: int | None = None
    best_value: float | None = None
    best_config: dict[str, Any] = {}
    problem: str = ""

    def describe(self) -> list[tuple[str, str]]:
        """Return (label, text) rows."""
        if not self.trials:
            return [("trials so far", f"cannot be read: {self.problem}")] if self.problem else []
        from ripieno.orchestrator.search.trial_settings_and_results import format_config

        counts = ", ".join(f"{count:,} {status}" for status, count in sorted(self.trials.items()))
        rows = [("trials so far", f"{sum(self.trials.values()):,}: {counts}")]
        if self.best_value is not None:
            rows.append(("best so far", f"trial {self.best_trial}, {self.metric} {self.best_value:.4g}"))
            rows.append(("", format_config(self.best_config)))
        if self.problem:
            rows.append(("not read", self.problem))
        return [(label, sanitize_text(text, MAX_CHARS)) for label, text in rows]

    def add_to(self, record: object) -> object:
        """Return a run's JSON record with this summary, unless it is empty."""
        return {**msgspec.to_builtins(record, enc_hook=str), KEY: self} if self.trials or self.problem else record


def read_trials_so_far(folder: Path, spec: Mapping[str, Any]) -> TrialsSoFar:
    """Summarize a run. The summary is empty unless it is a search that has started and has no results yet."""
    if not spec.get("search"):
        return TrialsSoFar()
    from ripieno.orchestrator.records.stored_trials import read_stored_trials

    try:
        stored = read_stored_trials(RunFolder(folder))
        rows = [] if stored.has_results else stored.rows
    except (OSError, RipienoError) as error:
        return TrialsSoFar(problem=str(error))
    problem = "" if stored.has_results else "; ".join(stored.problems)
    counts = dict(Counter(row.status for row in rows))
    if (best := next((row for row in rows if row.rank == 1), None)) is None:
        return TrialsSoFar(counts, problem=problem)
    return TrialsSoFar(
        counts, stored.log.metadata.get("metric", ""), best.trial, best.value, dict(best.config), problem
    )


def fetch_trials_so_far(run: str, state: Path) -> TrialsSoFar:
    """Ask a remote controller for the summary. It is empty if that gives none, or not to this user."""
    from ripieno.orchestrator.runs.client.controller_client import Client

    output = bytearray()
    try:
        Client(state).execute("show", [run], ["--json"], None, lambda stdout, _: output.extend(stdout))
        return msgspec.convert(json.loads(output).get(KEY, {}), TrialsSoFar)
    except RipienoError, ValueError:
        return TrialsSoFar()

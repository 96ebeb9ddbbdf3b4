"""The method that a merge chose, and its best source's score.

Both are read from the rows of the run's outcome, which every release has stored and a remote client receives.
"""

from __future__ import annotations

from collections.abc import Mapping

from ripieno.orchestrator.records.summary.run_outcome_types import Outcome
from ripieno.orchestrator.spec import Spec
from ripieno.orchestrator.text_formatting import format_headline

SOURCE_ROW = "before"
CHOSEN_ROW = "after"
"""The labels of two rows, whose texts have the form `MODEL: validation loss 0.2, test loss 0.3`."""

FULL_LABELS = {"ensemble": "ensemble(weights=exact)"}
"""A candidate's label omits the options that the spec did not set."""


def describe_chosen_method(spec: Spec, outcome: Outcome) -> str:
    """Name the chosen candidate with the best source's score, or the spec's methods if the outcome has no choice."""
    assert spec.merge is not None
    rows = dict(outcome.rows)
    if CHOSEN_ROW not in rows:
        return "merge " + " or ".join(dict.fromkeys(name for name, _ in spec.merge.grid))
    label = rows[CHOSEN_ROW].rpartition(": ")[0]
    method = FULL_LABELS.get(label, label)
    score = _find_headline_score(rows[SOURCE_ROW], outcome.metrics)
    noun = "member" if label.startswith("ensemble") else "source"
    return f"{method}; best {noun}: {score}" if score else method


def _find_headline_score(row: str, metrics: Mapping[str, float]) -> str:
    """Return a row's score for the split and metric of the run's headline, or ""."""
    name = format_headline(metrics).rpartition(" ")[0]
    scores = row.rpartition(": ")[2].split(", ")
    return next((score for score in scores if score.rpartition(" ")[0] == name), "")

"""The causes of a run's waiting time as text."""

from __future__ import annotations

from ripieno.orchestrator.records.summary.run_outcome_types import Waiting
from ripieno.orchestrator.text_formatting import format_duration

NOTABLE_S = 0.5
"""A summary gives no advice about a shorter loss of time."""


def list_waiting_rows(waiting: Waiting) -> list[tuple[str, str]]:
    """Return the (label, text) rows of a summary."""
    remedy = waiting.remedy if sum(waiting.causes_s.values()) >= NOTABLE_S else ""
    rows = [("waiting", _format_causes(waiting)), ("remedy", remedy), ("balancing", waiting.balance)]
    return [(label, text) for label, text in rows if text]


def list_waiting_sentences(waiting: Waiting) -> list[str]:
    """Return the same as sentences."""
    balance = waiting.balance and f"Balancing {waiting.balance.removesuffix('.')}."
    return [text for text in (f"Waiting took {_format_causes(waiting)}.", waiting.remedy, balance) if text]


def _format_causes(waiting: Waiting) -> str:
    causes_s = waiting.causes_s
    names = {cause: cause.replace("_", " ") for cause in causes_s}
    if "unequal_batches" not in causes_s:
        names["pauses"] = "pauses or unequal batches"
    total_s = sum(causes_s.values())
    ordered = sorted(causes_s, key=lambda cause: -causes_s[cause])
    shares = ", ".join(f"{names[cause]} {causes_s[cause] / waiting.steps_s:.0%}" for cause in ordered)
    unknown = "" if "data_loading" in causes_s else "; data loading was not measured"
    return f"{format_duration(total_s)}, {total_s / waiting.steps_s:.0%} of the steps' time: {shares}{unknown}"

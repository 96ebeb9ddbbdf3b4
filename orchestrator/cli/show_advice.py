"""Output of `ripieno show RUN --advice`: a breakdown of the elapsed time, and suggestions."""

from __future__ import annotations

from rich.console import Group, RenderableType
from rich.table import Table
from rich.text import Text

from ripieno.orchestrator.formatting import format_duration
from ripieno.orchestrator.replay.speedup_advice import RunAdvice
from ripieno.orchestrator.summary.time_breakdown import TimeCategory

LABELS = {
    TimeCategory.START: "start-up",
    TimeCategory.USED: "computing used results",
    TimeCategory.UNUSED: "computing late or failed results",
    TimeCategory.OTHERS: "waiting for slower workers",
    TimeCategory.BETWEEN: "communication and aggregation",
    TimeCategory.EVALUATION: "evaluation",
    TimeCategory.PAUSED: "paused for lack of workers",
    TimeCategory.RECORD: "saving results and MLflow upload",
}


def render_advice(advised: RunAdvice) -> RenderableType:
    """Render the time breakdown, largest part first. Parts below 0.5% are omitted."""
    whole_s = sum(advised.uses_s.values()) or 1.0
    table = Table.grid(padding=(0, 3))
    table.add_column()
    table.add_column(justify="right", style="dim")
    table.add_column(justify="right")
    for use, use_s in sorted(advised.uses_s.items(), key=lambda item: -item[1]):
        if use_s >= 0.005 * whole_s:
            table.add_row(LABELS[use], format_duration(use_s), f"{use_s / whole_s:.0%}")
    sentences = [f"- {sentence}" for sentence in advised.advice] or [
        "no suggestions: no overhead is large enough to be worth tuning"
    ]
    saving_s = advised.uses_s.get(TimeCategory.RECORD, 0.0)
    elapsed = format_duration(whole_s - saving_s) + (f", then {format_duration(saving_s)} saving" if saving_s else "")
    return Group(Text.assemble((advised.run, "bold"), f"  {elapsed}"), "", table, "", *map(Text, sentences))

"""`ripieno show RUN --advice`: a breakdown of the elapsed time, from the outcomes and file times, and suggestions."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import NamedTuple

from rich.console import Group, RenderableType
from rich.table import Table
from rich.text import Text

from ripieno.orchestrator.engine.storage.run_folder import RunFolder
from ripieno.orchestrator.records.statistics.time_breakdown import TimeBreakdown, TimeCategory, suggest_speedups
from ripieno.orchestrator.records.stored_outcomes import read_batches
from ripieno.orchestrator.records.stored_run_reader import read_run
from ripieno.orchestrator.records.summary.waiting_formatting import list_waiting_sentences
from ripieno.orchestrator.runs.lifecycle.waiting_report import explain_waiting
from ripieno.orchestrator.text_formatting import format_duration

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


def render_advice(analysis: RunAdvice) -> RenderableType:
    """Render the time breakdown, largest part first. Parts below 0.5% are omitted."""
    total_s = sum(analysis.uses_s.values()) or 1.0
    table = Table.grid(padding=(0, 3))
    table.add_column()
    table.add_column(justify="right", style="dim")
    table.add_column(justify="right")
    for use, use_s in sorted(analysis.uses_s.items(), key=lambda item: -item[1]):
        if use_s >= 0.005 * total_s:
            table.add_row(LABELS[use], format_duration(use_s), f"{use_s / total_s:.0%}")
    sentences = [f"- {sentence}" for sentence in analysis.advice] or [
        "no suggestions: no overhead is large enough to be worth tuning"
    ]
    saving_s = analysis.uses_s.get(TimeCategory.RECORD, 0.0)
    elapsed = format_duration(total_s - saving_s) + (f", then {format_duration(saving_s)} saving" if saving_s else "")
    return Group(Text.assemble((analysis.run, "bold"), f"  {elapsed}"), "", table, "", *map(Text, sentences))


class RunAdvice(NamedTuple):
    """Wall time in seconds by use, and advice sentences with the most useful first."""

    run: str
    uses_s: Mapping[TimeCategory, float]
    advice: tuple[str, ...]


def analyze_run(folder: Path) -> RunAdvice:
    """Analyze a finished or running run."""
    run, breakdown = read_run(folder), TimeBreakdown()
    for record in read_batches(run):
        breakdown.observe(record.batch, record.actions)
    uses_s = {**breakdown.seconds(), TimeCategory.RECORD: _measure_artifacts_s(run.files)}
    advice = list(suggest_speedups(run.spec, breakdown, uses_s))
    waiting = explain_waiting(run.spec, breakdown.summary.waiting)
    if waiting is not None and (waiting.remedy or waiting.balance):
        advice.append(" ".join(list_waiting_sentences(waiting)))
    return RunAdvice(run.files.run, uses_s, tuple(advice))


def _measure_artifacts_s(files: RunFolder) -> float:
    """Return the time spent on artifacts: from writing the model (first) to writing the outcome (last)."""
    try:
        return max(0.0, files.outcome.stat().st_mtime - files.model.stat().st_mtime)
    except FileNotFoundError:
        return 0.0

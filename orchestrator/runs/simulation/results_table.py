"""The terminal table of a simulation."""

from __future__ import annotations

from collections.abc import Sequence
from math import isfinite

from rich.console import Group, RenderableType
from rich.table import Table
from rich.text import Text

from ripieno.orchestrator.runs.simulation.per_quorum_results import Row, SimulationResult
from ripieno.orchestrator.text_formatting import format_duration, format_metric

BARS = "▁▂▃▄▅▆▇█"
SPARKLINE_WIDTH = 10  # characters in the sparkline of k
COLUMNS = 124  # maximum table width


def build_quorum_table(result: SimulationResult) -> RenderableType:
    """Build a table with one row per quorum, followed by the measurements and assumptions."""
    table = Table(box=None, padding=(0, 2, 0, 0), header_style="dim")
    table.add_column("quorum", no_wrap=True)
    priced = any(row.cost for row in result.rows)
    names = [f"to loss {result.target:.3g}", "to the end", "loss", "rounds", "mean k", "k over time"]
    names += ["goodput", "useful time", "samples/s", "cost" if priced else "worker-h"]
    for name in names:
        table.add_column(name, justify="left" if name == "k over time" else "right", no_wrap=True)
    for row in result.rows:
        table.add_row(_format_name(row, result), *_format_cells(row, result.workers, priced))
    assumed = Table.grid(padding=(0, 2))
    assumed.add_column(style="dim", no_wrap=True)
    assumed.add_column(overflow="fold")
    for subject, text in result.assumed:
        assumed.add_row(subject, Text(text))
    return Group(table, "", *_format_notes(result), assumed)


def _format_name(row: Row, result: SimulationResult) -> Text:
    name = Text(row.quorum, style="bold" if row.chosen else "")
    if row.chosen:
        name.append(" (spec)", style="cyan")
    elif row.quorum == result.best_static:
        name.append(" (best k)", style="dim")
    return name


def _format_cells(row: Row, workers: int, priced: bool) -> Sequence[str | Text]:
    prefix = "≈ " if row.extrapolated else ""
    finish: str | Text = Text("failed", style="red") if row.failed else prefix + format_duration(row.finish_s)
    cost = f"{row.cost:,.2f}" if priced else f"{row.worker_seconds / 3600:,.2f}"
    return [
        _format_target_time(row),
        finish,
        f"{row.loss:.3g}" if isfinite(row.loss) else "-",
        f"{prefix}{row.rounds:,}",
        f"{row.mean_k:,.1f}",
        draw_k_sparkline(row, workers),
        f"{row.goodput:.0%}",
        f"{row.busy:.0%}",
        f"{row.samples_per_s:,.0f}",
        prefix + cost,
    ]


def _format_target_time(row: Row) -> str:
    if row.target_s is not None:
        return format_duration(row.target_s)
    return (
        f"> {format_duration(row.points[-1].now_s)}" if row.extrapolated and row.points and not row.failed else "never"
    )


def draw_k_sparkline(row: Row, workers: int) -> str:
    """Draw k over time as a sparkline. A full bar means waiting for all workers."""
    if not row.points:
        return ""
    end_s, line, index = row.points[-1].now_s, "", 0
    for number in range(SPARKLINE_WIDTH):
        while index < len(row.points) - 1 and row.points[index].now_s < end_s * (number + 0.5) / SPARKLINE_WIDTH:
            index += 1
        line += BARS[min(len(BARS) * row.points[index].k // (workers + 1), len(BARS) - 1)]
    return line


def _format_notes(result: SimulationResult) -> list[RenderableType]:
    notes: list[RenderableType] = [
        Text(f"{row.quorum}: {row.failed}", style="red") for row in result.rows if row.failed
    ]
    tested = [
        f"{row.quorum}: " + ", ".join(format_metric(name, value) for name, value in row.metrics.items())
        for row in result.rows
        if "test_loss" in row.metrics and len(row.metrics) > 1
    ]
    notes += [Text(line) for line in tested]
    if any(row.extrapolated and not row.failed for row in result.rows):
        notes.append(Text("≈ extrapolated from a partial simulation", style="dim"))
    return [*notes, ""] if notes else []

"""Plots of a range test, for a file and for the terminal."""

from __future__ import annotations

from pathlib import Path

from rich.console import Group, RenderableType
from rich.text import Text

from ripieno.orchestrator.lr_range_test.measure import RangeTestResult

ROWS = 8  # the plot's height in characters
BARS = " ▁▂▃▄▅▆▇█"


def save_plot(result: RangeTestResult, file: Path) -> None:
    """Save the plot as PNG or SVG, depending on the file's suffix."""
    from matplotlib.figure import Figure

    from ripieno.orchestrator.result_files.chart_types import DARK, GREEN, RED

    figure = Figure(figsize=(8, 4.2), dpi=120, layout="constrained")
    axes = figure.subplots()
    axes.plot([point.learning_rate for point in result.points], [point.loss for point in result.points], color=DARK)
    axes.axvspan(result.least, result.most, color=GREEN, alpha=0.15, label=f"{result.least:.2g} to {result.most:.2g}")
    axes.axvline(result.best, color=RED, linestyle="--", label=f"{result.best:.2g}")
    axes.set(xscale="log", xlabel="learning rate", ylabel="training loss (smoothed)")
    axes.grid(alpha=0.25)
    axes.legend()
    figure.savefig(file)


def render_curve(result: RangeTestResult) -> RenderableType:
    """Render the curve as text, one column per step, green inside the suggested range."""
    losses = [point.loss for point in result.points]
    low, high = min(losses), max(losses)
    heights = [1 + round((loss - low) / (high - low or 1) * (ROWS * (len(BARS) - 1) - 1)) for loss in losses]
    styles = ["green" if result.is_in_range(point.learning_rate) else "dim" for point in result.points]
    lines = []
    for row in reversed(range(ROWS)):
        label = f"{high:>8.3g} " if row == ROWS - 1 else f"{low:>8.3g} " if not row else " " * 9
        line = Text(label, style="dim")
        for height, style in zip(heights, styles, strict=True):
            line.append(BARS[min(max(height - row * (len(BARS) - 1), 0), len(BARS) - 1)], style)
        lines.append(line)
    first, last = (f"{result.points[end].learning_rate:.0e}" for end in (0, -1))
    ends = Text(f"{'':9}{first}{last:>{max(len(losses) - len(first), 0)}}", style="dim")
    return Group(*lines, ends)

"""Plots of a simulation: k and the loss over time, with one line per quorum."""

from __future__ import annotations

from itertools import cycle
from pathlib import Path

from matplotlib.figure import Figure

from ripieno.orchestrator.runs.simulation.per_quorum_results import Row, SimulationResult
from ripieno.orchestrator.runtime.result_files.chart_types import GREEN, GREY, SERIES
from ripieno.orchestrator.spec.quorum_options import POLICIES

QUORUM_COLORS = dict(zip(POLICIES, cycle(SERIES), strict=False))


def plot_simulation(result: SimulationResult, file: Path) -> None:
    """Save two panels against virtual time, as PNG or SVG according to the file's suffix.

    The best static quorum is dashed and labeled; the other static ones are thin and gray.
    """
    figure = Figure(figsize=(12, 4.8), dpi=120, layout="constrained")
    ks, losses = figure.subplots(1, 2)
    for row in reversed([row for row in result.rows if row.points]):  # the best on top
        times = [point.now_s for point in row.points]
        style = _choose_style(row, result)
        ks.step(times, [point.k for point in row.points], where="post", **style)
        losses.plot(times, [point.loss for point in row.points], **style)
    losses.axhline(result.target, color=GREEN, linewidth=1, linestyle=":", label=f"loss {result.target:.3g}")
    ks.set(xlabel="virtual seconds", ylabel=f"k of {result.workers:,} workers", title="results waited for")
    ks.set_ylim(0, result.workers * 1.04)
    ks.locator_params("y", integer=True)
    losses.set(xlabel="virtual seconds", ylabel="training loss", title="progress", yscale="log")
    for axes in (ks, losses):
        axes.set_xscale("symlog", linthresh=_find_linear_range(result))
        axes.set_xlim(0, None)
        axes.grid(alpha=0.25)
    figure.legend(*losses.get_legend_handles_labels(), loc="outside right upper", fontsize="small")
    figure.savefig(file)


def _choose_style(row: Row, result: SimulationResult) -> dict[str, object]:
    if row.quorum in QUORUM_COLORS:
        return {"color": QUORUM_COLORS[row.quorum], "linewidth": 2.4 if row.chosen else 1.4, "label": row.quorum}
    if row.quorum == result.best_static:
        return {"color": GREY, "linewidth": 1.8, "linestyle": "--", "label": f"{row.quorum}, the best"}
    return {"color": GREY, "linewidth": 0.7}


def _find_linear_range(result: SimulationResult) -> float:
    """Return the time up to which the axis is linear: the earliest finish."""
    return min(row.points[-1].now_s for row in result.rows if row.points)

"""Charts as data. `png_charts` renders them with matplotlib, and `plotly_figure` for the browser.

Colors are names from `BY_NAME`, which a web page adapts to its light or dark theme. NaN is a gap.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Literal

PALETTE = ("blue", "red", "green", "violet", "orange", "gray")
TIME = "elapsed time (s)"


RED, BLUE, DARK, GREY, PALE, GREEN = "#c0392b", "#34699a", "#2c3e50", "#8796a5", "#c9d6e2", "#27ae60"
SERIES = (DARK, RED, "#8e44ad", "#d68910", BLUE, "#16a085", "#7f5539")
"""Colors for labeled lines."""

BY_NAME = {
    "red": RED, "blue": BLUE, "gray": GREY, "pale": PALE, "green": GREEN, "violet": SERIES[2], "orange": SERIES[3],
}  # fmt: skip


@dataclass(frozen=True, slots=True)
class Series:
    """Points of one style.

    Attributes:
        name: Legend entry, or "".
        color: One color or, for dots, one per point.
        kind: An area is a filled polygon. Bars are horizontal if the chart has `y_ticks`.
        hover: Tooltip of each point.
        labels: Text next to each point.
    """

    x: Sequence[Any]
    y: Sequence[Any]
    name: str = ""
    color: str | Sequence[str] = "blue"
    kind: Literal["line", "dashed", "steps", "dots", "crosses", "bars", "area"] = "line"
    hover: Sequence[str] = ()
    labels: Sequence[str] = ()


@dataclass(frozen=True, slots=True)
class Heatmap:
    """A value per row (`y`, from the top) and column (`x`), with `colors` evenly spaced between the `limits`.

    If `states` is given, the values are indices into it and into `colors`.
    """

    x: Sequence[Any]
    y: Sequence[str]
    z: Sequence[Sequence[float]]
    colors: Sequence[str]
    limits: tuple[float, float]
    states: Sequence[str] = ()


@dataclass(frozen=True, slots=True)
class Parallel:
    """Parallel coordinates: the values of each axis by name, and one color per line. Later lines are on top."""

    axes: Mapping[str, Sequence[Any]]
    colors: Sequence[str]


@dataclass(frozen=True, slots=True)
class Chart:
    """One chart.

    Attributes:
        caption: Caption on web pages, which also serves screen readers.
        x: Label of the x axis. Likewise `y`.
        y_range: Limits of the y axis. None leaves a limit automatic.
        y_ticks: Labels of the y positions 0, 1, …, from the top.
        height: Height in pixels.
        per_row: Number of such charts that fit side by side on a web page.
    """

    title: str
    caption: str
    data: Sequence[Series] | Heatmap | Parallel
    x: str = ""
    y: str = ""
    log_x: bool = False
    y_range: tuple[float | None, float | None] = (None, None)
    y_ticks: Sequence[str] = ()
    height: int = 300
    per_row: int = 1


def build_band(x: Sequence[float], low: Sequence[float], high: Sequence[float], name: str, color: str) -> Series:
    """Build the area between two curves."""
    return Series([*x, *reversed(x)], [*high, *reversed(low)], name, color, "area")

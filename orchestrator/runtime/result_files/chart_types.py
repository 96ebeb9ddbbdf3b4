"""Charts as data. `png_charts` renders them with matplotlib, and `plotly_figure` for the browser.

Colors are names from `BY_NAME`, which a web page adapts to its light or dark theme. NaN is a gap.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from math import log10
from typing import Any, Literal, NamedTuple

PALETTE = ("blue", "red", "green", "violet", "orange", "gray")
TIME = "elapsed time (s)"


RED, BLUE, DARK, GREY, PALE, GREEN = "#c0392b", "#34699a", "#2c3e50", "#8796a5", "#c9d6e2", "#27ae60"
SERIES = (DARK, RED, "#8e44ad", "#d68910", BLUE, "#16a085", "#7f5539")
"""Colors for labeled lines."""

BY_NAME = {
    "red": RED, "blue": BLUE, "gray": GREY, "pale": PALE, "green": GREEN, "violet": SERIES[2], "orange": SERIES[3],
}  # fmt: skip

LOG_SCALE_RATIO = 20  # a max/min ratio above this selects a logarithmic axis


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
        y_is_count: The y axis counts something, although its values may be means.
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
    y_is_count: bool = False

    @property
    def integer_axes(self) -> list[Literal["x", "y"]]:
        """The axes that get ticks only at integers: a count on y, and a linear x axis with only integer values."""
        axes: list[Literal["x", "y"]] = ["y"] if self.y_is_count else []
        if isinstance(self.data, Heatmap | Parallel) or self.log_x or self.x == TIME:
            return axes
        values = (x for series in self.data for x in series.x)
        return ["x", *axes] if all(isinstance(x, int | float) and not x % 1 > 0 for x in values) else axes


def build_band(x: Sequence[float], low: Sequence[float], high: Sequence[float], name: str, color: str) -> Series:
    """Build the area between two curves."""
    return Series([*x, *reversed(x)], [*high, *reversed(low)], name, color, "area")


class Axis(NamedTuple):
    """Position of each value, and (position, label) ticks. Empty ticks mean a plain numeric axis."""

    positions: Sequence[float]
    ticks: Sequence[tuple[float, str]] = ()


def build_axis(values: Sequence[Any]) -> Axis:
    """Place values on an axis. None, a parameter that a trial lacks, is labeled "none" below all numbers."""
    present = [value for value in values if value is not None]
    numeric, wide = classify_values(present)
    if not numeric or not present:
        texts = ["none" if value is None else _format_tick(value) for value in values]
        known = sorted(set(texts))
        return Axis([known.index(text) for text in texts], list(enumerate(known)))
    scaled = [log10(value) if wide else value for value in present]
    ticks = [(tick, f"{10.0**tick:g}") for tick in sorted({round(value) for value in scaled})] if wide else []
    if len(present) == len(values):
        return Axis(scaled, ticks)
    low, high = min(scaled), max(scaled)
    below, positions = low - (high - low or 1.0) / 8, iter(scaled)
    ticks = [(below, "none"), *(ticks or [(end, _format_tick(end)) for end in dict.fromkeys((low, high))])]
    return Axis([below if value is None else next(positions) for value in values], ticks)


def classify_values(values: Sequence[Any]) -> tuple[bool, bool]:
    """Return (all values are numbers, they span enough for a logarithmic axis)."""
    numeric = all(isinstance(value, int | float) and not isinstance(value, bool) for value in values)
    wide = bool(numeric and values and min(values) > 0 and max(values) / min(values) > LOG_SCALE_RATIO)
    # Uniform values that start near 0 span a large ratio too, but their lower quartile is a quarter of the maximum.
    return numeric, wide and sorted(values)[(len(values) - 1) // 4] < max(values) / 8


def _format_tick(value: Any) -> str:
    return f"{value:.3g}" if isinstance(value, float) else str(value)

"""Placement of hyperparameter values on a linear, logarithmic or categorical axis."""

from __future__ import annotations

from collections.abc import Sequence
from math import log10
from typing import Any, NamedTuple

LOG_SCALE_RATIO = 20  # a max/min ratio above this selects a logarithmic axis


class Axis(NamedTuple):
    """Position of each value, and (position, label) ticks. Empty ticks mean a plain numeric axis."""

    positions: Sequence[float]
    ticks: Sequence[tuple[float, str]] = ()


def build_axis(values: Sequence[Any]) -> Axis:
    """Place values on an axis. None, a parameter that a trial lacks, is labeled "none" below all numbers."""
    present = [value for value in values if value is not None]
    numbers, wide = classify_values(present)
    if not numbers or not present:
        texts = ["none" if value is None else _format_tick(value) for value in values]
        known = sorted(set(texts))
        return Axis([known.index(text) for text in texts], list(enumerate(known)))
    places = [log10(value) if wide else value for value in present]
    ticks = [(tick, f"{10.0**tick:g}") for tick in sorted({round(place) for place in places})] if wide else []
    if len(present) == len(values):
        return Axis(places, ticks)
    low, high = min(places), max(places)
    below, positions = low - (high - low or 1.0) / 8, iter(places)
    ticks = [(below, "none"), *(ticks or [(end, _format_tick(end)) for end in dict.fromkeys((low, high))])]
    return Axis([below if value is None else next(positions) for value in values], ticks)


def classify_values(values: Sequence[Any]) -> tuple[bool, bool]:
    """Return (all values are numbers, they span enough for a logarithmic axis)."""
    numbers = all(isinstance(value, int | float) and not isinstance(value, bool) for value in values)
    return numbers, bool(numbers and values and min(values) > 0 and max(values) / min(values) > LOG_SCALE_RATIO)


def _format_tick(value: Any) -> str:
    return f"{value:.3g}" if isinstance(value, float) else str(value)

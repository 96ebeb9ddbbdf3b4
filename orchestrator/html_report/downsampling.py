"""Downsampling of a time series in constant memory."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

MAX_POINTS = 800


class Point(NamedTuple):
    """A metric's value, with its time on the run's clock and its step."""

    at_s: float
    value: float
    step: int = 0


@dataclass(slots=True)
class Curve:
    """A time series that keeps the minimum and maximum of each group of neighbors, so that no peak is lost.

    Groups grow with the run, so at most `MAX_POINTS` points are kept. Cost: 1 µs per point.
    """

    _groups: list[tuple[Point, Point]] = field(default_factory=list)
    _size: int = 1  # points in a full group
    _last_group_size: int = 0

    def add(self, point: Point) -> None:
        """Append a point. Points must arrive in time order."""
        if self._last_group_size < self._size and self._groups:
            lowest, highest = self._groups[-1]
            self._groups[-1] = (
                point if point.value < lowest.value else lowest,
                point if point.value > highest.value else highest,
            )
            self._last_group_size += 1
            return
        if len(self._groups) == MAX_POINTS // 2:
            self._groups = [_merge_groups(*pair) for pair in zip(self._groups[::2], self._groups[1::2], strict=True)]
            self._size *= 2
        self._groups.append((point, point))
        self._last_group_size = 1

    def __bool__(self) -> bool:
        return bool(self._groups)

    @property
    def points(self) -> Sequence[Point]:
        """The kept points in time order."""
        return [point for group in self._groups for point in sorted(set(group))]


def _merge_groups(first: tuple[Point, Point], other: tuple[Point, Point]) -> tuple[Point, Point]:
    return min(first[0], other[0], key=_get_value), max(first[1], other[1], key=_get_value)


def _get_value(point: Point) -> float:
    return point.value

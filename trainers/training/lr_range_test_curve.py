"""The loss curve of a learning rate range test."""

from __future__ import annotations

from math import isfinite
from typing import NamedTuple

SMOOTHING = 0.8  # EMA decay of the loss per step


class Point(NamedTuple):
    """A learning rate and the smoothed loss at it."""

    learning_rate: float
    loss: float


class RangeCurve:
    """The smoothed losses of a range test, up to the point of divergence."""

    def __init__(self) -> None:
        self.points: list[Point] = []
        self._smoothed, self._steps = 0.0, 0

    def add(self, learning_rate: float, loss: float) -> bool:
        """Record the loss before a step with this learning rate. Return False if training has diverged."""
        self._steps += 1
        self._smoothed = SMOOTHING * self._smoothed + (1 - SMOOTHING) * loss
        level = self._smoothed / (1 - SMOOTHING**self._steps)
        if not isfinite(level) or (self.points and level > self._divergence_threshold):
            return False
        self.points.append(Point(learning_rate, level))
        return True

    @property
    def knee(self) -> float:
        """The learning rate with the lowest smoothed loss. Requires at least one point."""
        return min(self.points, key=lambda point: point.loss).learning_rate

    @property
    def _divergence_threshold(self) -> float:
        """The divergence threshold: the lowest loss plus the larger of its total decrease and its magnitude."""
        first, lowest = self.points[0].loss, min(point.loss for point in self.points)
        return lowest + max(first - lowest, abs(lowest))

"""The result of a range test: the loss curve and the suggested learning rates."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from math import sqrt

from ripieno.trainers.training.lr_range_curve import Point

RANGE_RATIO = 10.0
"""Ratio between the upper and lower ends of the suggested range.

Source: Smith 2018, "A disciplined approach to neural network hyper-parameters: part 1", arXiv:1803.09820, section 4.
"""


@dataclass(frozen=True, slots=True)
class RangeTestResult:
    """The smoothed loss curve up to divergence, and `most`, the learning rate at its minimum."""

    points: Sequence[Point]
    most: float

    @property
    def least(self) -> float:
        return self.most / RANGE_RATIO

    @property
    def best(self) -> float:
        """Geometric mean of `least` and `most`."""
        return self.most / sqrt(RANGE_RATIO)

    @property
    def search_low(self) -> float:
        """Lower bound for a search.

        On digits, with SGD and AdamW for 2 and 10 epochs, the best rate was 2 to 23 times smaller than `most`.
        """
        return self.most / RANGE_RATIO**2

    def is_in_range(self, learning_rate: float) -> bool:
        return self.least <= learning_rate <= self.most

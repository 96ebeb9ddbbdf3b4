"""Tracking of the best weights by a validation metric, for early stopping."""

from __future__ import annotations

from math import isfinite

from msgspec import Struct

from ripieno.orchestrator.engine.core.messages import NONE, Ref
from ripieno.orchestrator.engine.spaces.trial_score import Mode


class BestVersion(Struct):
    """The best version so far.

    Attributes:
        weights: Its weights, after `step` steps and with the metric `value`; NONE at first.
        bar: The metric at the last improvement of more than min_delta.
        waited: Evaluations since that improvement.
    """

    weights: Ref = NONE
    step: int = 0
    value: float = 0.0
    bar: float = 0.0
    waited: int = 0

    def observe(self, value: float, step: int, weights: Ref, mode: Mode, min_delta: float) -> None:
        """Record a version's metric. A non-finite value is no improvement."""
        self.waited += 1
        if not isfinite(value):
            return
        first, sign = not self.weights, 1 if mode == "max" else -1
        if first or sign * (value - self.bar) > min_delta:
            self.bar, self.waited = value, 0
        if first or sign * (value - self.value) > 0:
            self.weights, self.step, self.value = weights, step, value

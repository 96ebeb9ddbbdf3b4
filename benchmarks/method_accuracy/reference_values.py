"""Targets that compare a measured mean with a reference value from a separate prototype."""

from __future__ import annotations

from collections.abc import Sequence
from math import hypot, sqrt
from statistics import fmean, stdev

from benchmarks.harness import Kind, Target

SEEDS = 3  # behind each reference value


def make_agreement_target(
    label: str, scores: Sequence[float], mean: float, deviation: float, kind: Kind = "target"
) -> Target:
    """Require the per-seed `scores` to be within two standard errors of the reference `mean` ± `deviation`."""
    error = hypot(deviation / sqrt(SEEDS), stdev(scores) / sqrt(len(scores)))
    name = f"{label}: distance from the reference mean, in standard errors of the difference"
    return Target(name, abs(fmean(scores) - mean) / error, 2.0, "lower", kind)

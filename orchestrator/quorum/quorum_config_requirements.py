"""The requirements that a quorum can declare, which validation checks against the spec."""

from __future__ import annotations

from enum import StrEnum

MIN_SITES = 3
"""Minimum for secure aggregation: with two sites, each could derive the other's update from the sum."""


class Need(StrEnum):
    """A requirement of a quorum, listed in its `needs` class attribute. The values appear in error messages."""

    GRADIENTS = "gradient noise statistics"  # the norms in Evidence.signals
    STEPS = "single-step gradients"  # each result is one gradient, not a client update or a candidate's reward
    PARTS = "partial results of local steps"
    LATE = "arrival times of late results"
    ONE_EACH = "one result per worker per round"
    NO_ROUNDS = "asynchronous results"  # chosen by asynchronous strategies, not by the spec

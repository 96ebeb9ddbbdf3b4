"""The requirements that a quorum can declare, which validation checks against the spec."""

from __future__ import annotations

from enum import StrEnum

MIN_SITES = 3
"""Minimum for secure aggregation: with two sites, each could derive the other's update from the sum."""


class Need(StrEnum):
    """A requirement of a quorum, listed in its `needs` class attribute. The values appear in error messages.

    Attributes:
        GRADIENTS: The gradient norms in `Evidence.signals`.
        STEPS: Each result is one gradient, not a client update or a candidate's score.
        PARTS: Workers can return partial results of their local steps.
        LATE: Late results still arrive, so that their times are known.
        ONE_EACH: Each worker returns one result per round.
        NO_ROUNDS: Results are processed as they arrive. Only asynchronous runs choose such a quorum; a spec
            cannot.
    """

    GRADIENTS = "gradient noise statistics"
    STEPS = "single-step gradients"
    PARTS = "partial results of local steps"
    LATE = "arrival times of late results"
    ONE_EACH = "one result per worker per round"
    NO_ROUNDS = "asynchronous results"

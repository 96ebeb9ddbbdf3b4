"""The entry that stands for a Flower project's own server among the rules of a comparison table."""

from __future__ import annotations

from typing import ClassVar

from ripieno.trainers.aggregation.aggregation_rule_interface import Rule


class FlowerServer(Rule, frozen=True):
    """The ServerApp of the task's Flower project, as a row of a comparison table.

    It replaces the trial's whole server, so `combine` is never called.
    """

    follows_weights: ClassVar[bool] = True  # so that the other rows may have any `weighting`

"""An extra, more conservative candidate to retrain: short trials early in training favor overly large steps."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from ripieno.orchestrator.engine.spaces.space_discretization import Category, find_active_decisions
from ripieno.orchestrator.search.methods.autohas_policy import Cell

STEP_SIZE_PARAMETERS = ("optimizer.lr", "optimizer.momentum")


def add_conservative_candidate(decisions: Sequence[Category], favorites: Sequence[Cell]) -> Sequence[Cell]:
    """Replace the last favorite by a copy of the first with the next smaller learning rate and momentum.

    The favorites (most likely first) are returned unchanged if there is only one, or if one already has those values.
    Favorites differ only in the least important parameters, and a momentum of 0.99 that ruins all of them shows only
    after about a hundred steps.
    """
    first, slower = favorites[0], dict[int, int]()
    for number, (decision, exists) in enumerate(zip(decisions, find_active_decisions(decisions, first), strict=True)):
        if exists and decision.name in STEP_SIZE_PARAMETERS and all(other.parent != number for other in decisions):
            values: Sequence[Any] = decision.options
            smaller = (pick for pick, value in enumerate(values) if value < values[first[number]])
            slower[number] = max(smaller, key=values.__getitem__, default=first[number])
    if len(favorites) == 1 or any(slower.items() <= set(enumerate(cell)) for cell in favorites):
        return favorites
    return [*favorites[:-1], tuple(slower.get(number, pick) for number, pick in enumerate(first))]

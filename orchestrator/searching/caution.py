"""Short tries from young weights favour steps that are too long: what else is to be confirmed."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from orchestrator.searching.basis import Category, active
from orchestrator.searching.policy import Cell

LENGTHENING = ("optimizer.lr", "optimizer.momentum")


def cautious(decisions: Sequence[Category], favourites: Sequence[Cell]) -> Sequence[Cell]:
    """The favourites, the most likely first; and in place of the last of several the first again, with the next smaller
    learning rate and momentum, unless one of them has these.

    Favourites differ in what matters least, and a momentum of 0.99 that ruins them all shows after a hundred steps.
    """
    first, slower = favourites[0], dict[int, int]()
    for number, (decision, exists) in enumerate(zip(decisions, active(decisions, first), strict=True)):
        if exists and decision.name in LENGTHENING and all(other.parent != number for other in decisions):
            values: Sequence[Any] = decision.options
            smaller = (pick for pick, value in enumerate(values) if value < values[first[number]])
            slower[number] = max(smaller, key=values.__getitem__, default=first[number])
    if len(favourites) == 1 or any(slower.items() <= set(enumerate(cell)) for cell in favourites):
        return favourites
    return [*favourites[:-1], tuple(slower.get(number, pick) for number, pick in enumerate(first))]

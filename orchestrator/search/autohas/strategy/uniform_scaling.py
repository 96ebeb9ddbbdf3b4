"""The architectures that need no search: the largest one, scaled down in all of its sizes or in just one."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from ripieno.orchestrator.engine.spaces.architecture_parameters import is_size
from ripieno.orchestrator.engine.spaces.space_discretization import Category
from ripieno.orchestrator.search.methods.autohas_policy import INACTIVE, Cell, is_decision_active


def list_uniformly_scaled(decisions: Sequence[Category]) -> list[Cell]:
    """Return the architectures whose sizes are all the same fraction of their maximum, the smallest first.

    A size is rounded down to an option, or else it is the smallest one. Other decisions take their first option.
    """
    fractions = {number: _list_fractions(decision) for number, decision in enumerate(decisions) if is_size(decision)}
    cells: dict[Cell, None] = {}
    for scale in sorted({1.0, *(fraction for own in fractions.values() for fraction in own)}):
        cell: list[int] = []
        for number, decision in enumerate(decisions):
            own = fractions.get(number, [1.0])
            option = own.index(max((fraction for fraction in own if fraction <= scale), default=min(own)))
            cell.append(option if is_decision_active(decision, cell) else INACTIVE)
        cells[tuple(cell)] = None
    return list(cells)


def list_singly_scaled(decisions: Sequence[Category]) -> list[Cell]:
    """Return the architectures that differ from the largest one in at most one size."""
    largest, parents = list_uniformly_scaled(decisions)[-1], {decision.parent for decision in decisions}
    return [
        (*largest[:number], option, *largest[number + 1 :])
        for number, decision in enumerate(decisions)
        if is_size(decision) and largest[number] != INACTIVE and number not in parents
        for option in range(len(decision.options))
    ]


def _list_fractions(decision: Category) -> list[float]:
    options: Sequence[Any] = decision.options
    return [round(option / max(options), 9) for option in options]

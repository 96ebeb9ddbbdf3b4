"""Rungs of successive halving: the budgets r, r·η, r·η², … up to the full budget."""

from __future__ import annotations

from collections.abc import Iterable
from itertools import pairwise
from typing import Annotated, TypeAlias

from msgspec import Meta

Eta: TypeAlias = Annotated[
    float,
    Meta(
        ge=1.1,
        le=10_000,
        description="reduction factor of successive halving. At each comparison, the best 1/eta of the trials continue "
        "and train eta times as long",
    ),
]

BUDGET_TOLERANCE = 1e-9  # relative tolerance for rounding in products of budgets


def compute_rung_budgets(first: float, eta: float, maximum: float) -> tuple[float, ...]:
    """Return budgets in epochs that grow by eta > 1 from min(first, most) > 0. The last is exactly `maximum`.

    Uses multiplication with a tolerance: in floats, log(243) / log(3) is 4.999…, which would lose a rung.
    """
    budgets = []
    budget = first
    while budget < maximum * (1 - BUDGET_TOLERANCE):
        budgets.append(budget)
        budget = first * eta ** len(budgets)
    return (*budgets, maximum)


def sum_rung_epochs(budgets: tuple[float, ...], trials: Iterable[int]) -> float:
    """Sum the epochs of all trials, given how many reach each budget. Promoted trials resume from checkpoints."""
    return sum(count * (end - start) for count, (start, end) in zip(trials, pairwise((0.0, *budgets)), strict=False))


def count_survivors(trials: int, eta: float, rung: int) -> int:
    """Return how many of `trials` >= 1 reach rung 0, 1, …: floor(n·η^-rung), at least one."""
    return max(1, int(trials / eta**rung * (1 + BUDGET_TOLERANCE)))

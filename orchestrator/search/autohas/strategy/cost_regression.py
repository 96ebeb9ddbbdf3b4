"""A prediction of an architecture's cost from the measured costs of a few others."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import accumulate, pairwise

from msgspec import Struct

from ripieno.orchestrator.search.methods.autohas_policy import INACTIVE, Cell

EXPONENTS = (1.0, 0.5, 0.01)  # 1 fits a sum over layers, and a small one a product of width and depth
RIDGE = 1e-6
MIN_SHARE = 1e-6


class CostRegression(Struct):
    """The Box-Cox transform of a cost, (cost^exponent - 1) / exponent, as a sum with one term for each chosen option.

    Costs are shares of their limit.
    """

    exponent: float
    terms: list[list[float]]  # by decision and option
    error: float  # the median relative error of a prediction

    def predict(self, cell: Cell) -> float:
        total = sum(terms[option] for terms, option in zip(self.terms, cell, strict=True) if option != INACTIVE)
        return float(max(1 + self.exponent * total, 0.0) ** (1 / self.exponent))


def fit_costs(sizes: Sequence[int], cells: Sequence[Cell], shares: Sequence[float]) -> CostRegression:
    """Fit by least squares, with the exponent whose leave-one-out error is smallest.

    Errors are relative, and those of architectures far from the limit count less.

    Args:
        sizes: The number of options of each decision.
    """
    import numpy as np

    starts = list(accumulate(sizes, initial=0))
    chosen = np.zeros((len(cells), starts[-1]))
    for row, cell in zip(chosen, cells, strict=True):
        row[[start + option for start, option in zip(starts, cell, strict=False) if option != INACTIVE]] = 1
    costs = np.maximum(shares, MIN_SHARE)
    relevance = 1 / (1 + np.log(costs) ** 2)
    fits = []
    for exponent in EXPONENTS:
        weighted = chosen * (relevance / costs**exponent)[:, None]
        solver = np.linalg.solve(weighted.T @ weighted + RIDGE * np.eye(starts[-1]), weighted.T)
        targets = relevance * (1 - costs**-exponent) / exponent
        terms = solver @ targets
        leverage = np.einsum("ij,ji->i", weighted, solver)
        errors = (weighted @ terms - targets) / np.maximum(1 - leverage, RIDGE)
        fits.append((float(np.median(np.abs(errors))), exponent, terms.tolist()))
    error, exponent, flat = min(fits)
    return CostRegression(exponent, [flat[start:end] for start, end in pairwise(starts)], error)

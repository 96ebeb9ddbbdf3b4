"""The grid of k values to evaluate when n is too large to try every k."""

from __future__ import annotations

import numpy as np
from numpy.typing import NDArray

STEPS = 4
STEP_RATIO = 1.25


def choose_k_grid(n: int, *, current: int, levels: NDArray[np.float64], limit: int) -> tuple[int, ...]:
    """Return at most `limit` >= 12 ascending values of k in 1..n, always including n.

    The grid has the current k and its neighbors an eighth away, so that the choice can drift; the last k before each of
    the four largest jumps in `levels`, where a slower class of workers begins; and a quadratic grid that is dense at
    small k.

    Args:
        levels: Typical duration of each worker, or of a stratified sample; shape [m] with m <= n, non-negative, in any
            order.

    Invariant: a jump at rank j of m gives the k with ⌈k·m/n⌉ = j, the largest k that avoids the slower class.
    Cost: O(m log m).
    """
    if n <= limit:
        return tuple(range(1, n + 1))
    current = min(max(current, 1), n)
    chosen = {n, current, max(current - max(current // 8, 1), 1), min(current + max(current // 8, 1), n)}
    levels = np.sort(levels)
    floor = max(float(levels[-1]) * 1e-9, float(np.finfo(np.float64).tiny))
    ratios = levels[1:] / np.maximum(levels[:-1], floor)
    highest = np.argsort(-ratios, kind="stable")[:STEPS]
    chosen |= {max(int(rank + 1) * n // len(levels), 1) for rank in highest if ratios[rank] > STEP_RATIO}
    points = limit - len(chosen)
    chosen |= {max(round(n * (j / (points + 1)) ** 2), 1) for j in range(1, points + 1)}
    return tuple(sorted(chosen))

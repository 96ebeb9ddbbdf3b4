"""AutoHAS on a grid whose truth is known: it finds one of the three best for a fifth of what trying all costs."""

from __future__ import annotations

import pytest

from benchmarks.method_accuracy.autohas import autohas
from benchmarks.method_accuracy.hyperparameter_grid import grid_cost, load_accuracies


@pytest.mark.soak
def test_the_pick_is_one_of_the_three_best_at_a_fifth_of_the_cost() -> None:
    """Of one seed; `python -m benchmarks method_accuracy --part autohas` has the others."""
    accuracies = load_accuracies()
    search = autohas("fresh", seed=100)  # not the benchmark's
    assert search.picked in sorted(accuracies, key=lambda cell: -accuracies[cell])[:3]
    assert search.cost <= 0.2 * grid_cost()

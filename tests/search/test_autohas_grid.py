"""AutoHAS on a grid with known accuracies finds one of the best three at a fifth of the cost of the full grid."""

from __future__ import annotations

import pytest

from benchmarks.method_accuracy.autohas import autohas
from benchmarks.method_accuracy.hyperparameter_grid import grid_cost, load_accuracies

pytestmark = pytest.mark.integration


@pytest.mark.soak
def test_autohas_finds_a_top_three_config_at_a_fifth_of_the_grid_cost() -> None:
    """One seed; `python -m benchmarks method_accuracy --part autohas` runs the others."""
    accuracies = load_accuracies()
    search = autohas("fresh", seed=100)  # a seed that the benchmark does not use
    assert search.picked in sorted(accuracies, key=lambda cell: -accuracies[cell])[:3]
    assert search.cost <= 0.2 * grid_cost()

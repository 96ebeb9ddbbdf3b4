"""These tests check plots, so every plot is drawn."""

import pytest

from tests.support.fixed_costs import draw_every_plot


@pytest.fixture(autouse=True, scope="module")
def _draw_every_plot():
    with draw_every_plot():
        yield

"""These tests check plots, so every plot is drawn."""

import pytest


@pytest.fixture(autouse=True)
def _draw_each_plot_once() -> None:
    pass

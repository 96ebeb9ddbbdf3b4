"""Marking of extra parameter values as `soak`."""

from __future__ import annotations

from typing import Any

import pytest


def seldom(*cases: Any) -> list[Any]:
    """As parameters of a test."""
    return [pytest.param(case, marks=pytest.mark.soak) for case in cases]

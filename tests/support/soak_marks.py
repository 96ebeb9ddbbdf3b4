"""Marking of extra parameter values as `soak`."""

from __future__ import annotations

from typing import Any

import pytest


def soak_only(*cases: Any) -> list[Any]:
    """Return these cases as test parameters that are marked `soak`."""
    return [pytest.param(case, marks=pytest.mark.soak) for case in cases]

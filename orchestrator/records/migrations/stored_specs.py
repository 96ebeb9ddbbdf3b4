"""The migrations of stored specs, on plain data."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any


def find_format(stored: Mapping[str, Any]) -> object:
    """Return what a stored spec gives as its format. Formats 2 to 8 call it `behavior`, and format 1 has no number."""
    return stored.get("format", stored.get("behavior", 1))

"""The interface of a measured loop."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple, TypeAlias

Run: TypeAlias = Callable[[], int]
"""Runs the loop and returns its number of items."""


class Loop(NamedTuple):
    """A loop whose size the user controls.

    Attributes:
        prepare: Takes a size and an empty folder. It is not timed.
        why: The reason why the cost per item grows, if one is known.
    """

    name: str
    prepare: Callable[[int, Path], Run]
    why: str = ""

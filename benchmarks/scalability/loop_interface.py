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
        why: Reason why the cost per item may grow; "" if it must not. It may then grow as fast as the size.
        bare: The same loop in the library that does its work. Its growth is then the limit.
    """

    name: str
    prepare: Callable[[int, Path], Run]
    why: str = ""
    bare: Callable[[int, Path], Run] | None = None

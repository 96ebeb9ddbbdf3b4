"""The order of checkpoints by the steps in their names. A shell sorts checkpoint-1000 before checkpoint-200."""

from __future__ import annotations

import re
from collections.abc import Sequence
from itertools import groupby

NUMBER = re.compile(r"\d+(?:\.\d+)?")
COUNTERS = ("step|iter(?:ation)?|update|checkpoint|ckpt", "epoch|round")
"""The words that name a position in training, the finest first."""


def sort_by_step(names: Sequence[str]) -> list[str]:
    """Return the matches of a pattern in order of their steps. Names of different forms stay in alphabetical order."""
    groups: dict[str, list[str]] = {}
    for name in sorted(names):
        groups.setdefault(_remove_numbers(name), []).append(name)
    return [name for group in groups.values() for name in _sort_series(group)]


def undo_shell_order(names: Sequence[str]) -> list[str]:
    """Sort by step each series of names that differ only in numbers and are in alphabetical order.

    A series in any other order was not expanded by a shell, and stays as it is.
    """
    ordered: list[str] = []
    for _, group in groupby(names, _remove_numbers):
        series = list(group)
        ordered += _sort_series(series) if _is_alphabetical(series) else series
    return ordered


def _remove_numbers(name: str) -> str:
    return NUMBER.sub("0", name)


def _is_alphabetical(names: list[str]) -> bool:
    """Return whether a shell may have sorted the names. In most locales but C, it ignores punctuation."""
    if len(set(names)) < len(names):
        return False
    return names in (sorted(names), sorted(names, key=lambda name: re.sub(r"[\W_]", "", name)))


def _sort_series(names: list[str]) -> list[str]:
    """Sort by a number that is named as a step or epoch, if that tells the names apart, or else by all numbers."""
    for words in COUNTERS:
        counter = re.compile(rf"(?:{words})s?[-_=]?(\d+)", re.IGNORECASE)
        steps = {name: tuple(map(int, counter.findall(name))) for name in names}
        if len(set(steps.values())) == len(names):
            return sorted(names, key=steps.__getitem__)
    return sorted(names, key=lambda name: [*map(float, NUMBER.findall(name))])

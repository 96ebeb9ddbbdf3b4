"""The data frames of many trials' results."""

from __future__ import annotations

from collections.abc import Hashable, Iterable, Mapping, Sequence
from itertools import islice
from typing import Any

import pandas as pd

TRIALS_AT_ONCE = 200

Rows = Sequence[Mapping[str, Any]]


def build_dataframes(trials: Iterable[Rows]) -> list[pd.DataFrame]:
    """Return `pd.DataFrame(rows)` for each trial's flat results.

    Trials with the same columns and types are converted together and then split, which is several times faster.
    """
    frames: list[pd.DataFrame] = []
    remaining = iter(trials)
    while chunk := list(islice(remaining, TRIALS_AT_ONCE)):
        frames += _build_together(chunk)
    return frames


def _build_together(trials: Sequence[Rows]) -> list[pd.DataFrame]:
    groups: dict[Hashable, list[int]] = {}
    for index, rows in enumerate(trials):
        layouts = dict.fromkeys((*row, *map(type, row.values())) for row in rows)
        groups.setdefault(tuple(layouts), []).append(index)
    frames = {}
    for indices in groups.values():
        whole = pd.DataFrame([row for index in indices for row in trials[index]])
        start = 0
        for index in indices:
            end = start + len(trials[index])
            frames[index] = whole.iloc[start:end].reset_index(drop=True)
            start = end
    return [frames[index] for index in range(len(trials))]

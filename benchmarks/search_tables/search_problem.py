"""The inputs of a search method, and the training segments that it requests."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, NamedTuple

from benchmarks.search_tables.suite_interface import Ranges


class SearchProblem(NamedTuple):
    """A search problem. `epochs` is the length of a full training, and `budget` is in full trainings."""

    ranges: Ranges
    epochs: int
    seed: int
    budget: int


class TrainingSegment(NamedTuple):
    """Training of one trial from `start` to `end` epochs."""

    trial: Any
    config: Mapping[str, Any]
    start: float
    end: float

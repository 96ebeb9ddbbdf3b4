"""The Pareto front of a multi-objective search."""

from __future__ import annotations

from collections.abc import Mapping, MutableMapping, Sequence
from typing import TypeAlias

Scores: TypeAlias = Sequence[float]
"""One score per objective; higher is better."""


def dominates(first: Scores, other: Scores) -> bool:
    """Return True if `first` is no worse in any objective and better in some. Source: Deb et al. 2002, section II."""
    return list(first) != list(other) and all(a >= b for a, b in zip(first, other, strict=True))


def add_to_front(front: MutableMapping[int, Scores], trial: int, scores: Scores) -> None:
    """Add a trial unless it is dominated, and remove the trials that it dominates. Cost: O(front)."""
    if any(dominates(other, scores) for other in front.values()):
        return
    for dominated in [other for other, other_scores in front.items() if dominates(scores, other_scores)]:
        del front[dominated]
    front[trial] = scores


def compute_pareto_front(scores: Mapping[int, Scores]) -> Mapping[int, Scores]:
    """Return the non-dominated trials. Cost: O(trials · front)."""
    front: dict[int, Scores] = {}
    for trial, trial_scores in scores.items():
        add_to_front(front, trial, trial_scores)
    return front

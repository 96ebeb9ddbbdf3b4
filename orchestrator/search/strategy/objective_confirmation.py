"""The confirmation of a function's or command's best configurations, each by further trials with other seeds."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from math import fsum

from msgspec import Struct

from ripieno.orchestrator.engine.spaces.trial_score import WORST
from ripieno.orchestrator.search.strategy.trial_records import Status, Trial


class Finalist(Struct):
    """One of the best trials, with the numbers of the trials that repeat it, in the order of their seeds."""

    trial: int
    repeats: list[int]


def choose_finalists(trials: Mapping[int, Trial], ranking: Sequence[int], top: int, seeds: int) -> list[Finalist]:
    """Return the first `top` trials of the ranking that have distinct configurations, with new trial numbers."""
    finalists: list[Finalist] = []
    for number in ranking:
        is_new = all(trials[number].config != trials[other.trial].config for other in finalists)
        if is_new and len(finalists) < top:
            first = len(trials) + seeds * len(finalists)
            finalists.append(Finalist(number, list(range(first, first + seeds))))
    return finalists


def score_finalists(trials: Mapping[int, Trial], finalists: Sequence[Finalist]) -> dict[int, float]:
    """Return the mean score of each finalist whose repeats all succeeded, best first; nothing while any is running."""
    means: dict[int, float] = {}
    for finalist in finalists:
        repeats = [trials[number] for number in finalist.repeats]
        if any(repeat.status is Status.RUNNING for repeat in repeats):
            return {}
        if all(repeat.status is Status.DONE and repeat.score > WORST for repeat in repeats):
            means[finalist.trial] = fsum(repeat.score / len(repeats) for repeat in repeats)
    return dict(sorted(means.items(), key=lambda item: -item[1]))

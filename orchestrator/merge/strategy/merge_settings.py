"""Settings of the `merge` strategy."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from math import nan
from typing import Any

from ripieno.orchestrator.engine.spaces.merge_search_space import EACH, MATCH
from ripieno.orchestrator.engine.spaces.trial_score import WORST, Mode, to_score

NEGATIVE_FLIPS = "negative_flips"
"""The fraction of samples that the base model gets right and this model gets wrong; see the "evaluate" operation."""


@dataclass(frozen=True, slots=True)
class Parents:
    """Source models trained in this run from a common start.

    Attributes:
        start_epochs: Epochs of the common start, >= 0.
        training: Parameters of the "trial" operation.
    """

    count: int
    start_epochs: float
    epochs: float
    training: Mapping[str, Any]


@dataclass(frozen=True, slots=True)
class MethodChoice:
    """A merge method and its options: one candidate, or a search if some options are ranges."""

    recipe: str
    options: Mapping[str, Any] = field(default_factory=dict)


EQUAL_ENSEMBLE = MethodChoice("ensemble", {"weights": "equal"})
UNIFORM_SOUP = MethodChoice("uniform")


def format_method_label(recipe: str, options: Mapping[str, Any]) -> str:
    """Format a method for display, e.g. `ties(density=0.2, alpha=0.5…1)`."""
    named = ", ".join(f"{name}={_format_option(value)}" for name, value in options.items())
    return f"{recipe}({named})" if named else recipe


def _format_option(value: object) -> str:
    if isinstance(value, Mapping) and isinstance(by_name := value.get(MATCH), Mapping):
        return ", ".join(f"{_format_option(item)} for {pattern}" for pattern, item in by_name.items())
    if isinstance(value, Mapping) and EACH in value:
        return f"[{', '.join(map(_format_option, value[EACH]))}]"
    if isinstance(value, Mapping):  # values interpolated across layers
        return "…".join(_format_option(item) for values in value.values() for item in values)
    return f"{value:.4g}" if isinstance(value, float) else str(value)


@dataclass(frozen=True, slots=True)
class MergeSettings:
    """Settings of a merge.

    Attributes:
        sources: Label and model arguments of each given model, stored as `given.source.N`. Empty if parents are
            trained.
        with_base: `given.base` exists.
        metric: The selection metric, from `Task.metrics`.
        model: Model arguments of the merged model.
        trials: Maximum candidates per searched method.
        seed: Seed of those searches.
        negative_flips: Maximum fraction of samples that the base gets right and a candidate gets wrong; None for no
            limit.
        unaveraged: The indices of the sources whose weights are not merged with others.
        converted: The arguments of the inputs, such as "source.0" or "base", that differ from `model`.
    """

    methods: Sequence[MethodChoice]
    sources: Sequence[tuple[str, Mapping[str, Any]]] = ()
    with_base: bool = False
    parents: Parents | None = None
    metric: str = "accuracy"
    mode: Mode = "max"
    model: Mapping[str, Any] = field(default_factory=dict)
    trials: int = 0
    seed: int = 0
    negative_flips: float | None = None
    unaveraged: Collection[int] = ()
    converted: Mapping[str, Mapping[str, Any]] = field(default_factory=dict)

    def score(self, metrics: Mapping[str, float]) -> float:
        """Return the score of these metrics; WORST if the metric is missing or not finite.

        A model over the negative-flip limit scores below all models within it, and lower with more flips.
        """
        flips = metrics.get(NEGATIVE_FLIPS, 0.0)
        if self.negative_flips is not None and flips > self.negative_flips:
            return WORST * (0.5 + flips / 2)
        return to_score(metrics.get(self.metric, nan), self.mode)

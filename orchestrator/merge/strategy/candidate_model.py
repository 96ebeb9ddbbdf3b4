"""A source or candidate model of a merge, with its weights and evaluation results."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from math import nan
from typing import Any

from msgspec import Struct

from ripieno.orchestrator.engine.core.messages import NONE, Ref, WorkResult
from ripieno.orchestrator.engine.spaces.merge_search_space import resolve_options
from ripieno.orchestrator.merge.strategy.merge_settings import (
    EQUAL_ENSEMBLE,
    NEGATIVE_FLIPS,
    UNIFORM_SOUP,
    MergeSettings,
    MethodChoice,
    format_method_label,
)
from ripieno.orchestrator.runtime.strategy.model_evaluation import Evaluation

CROSS_FITTED = "cross_fitted."

ENSEMBLE = "ensemble."
"""Prefix of the "ensemble" operation's metrics that are arguments of the resulting model."""

MEMBERS = "ensemble.members"
"""The argument that makes a model an ensemble; see `trainers.models.model_construction`."""

ENSEMBLING_METHODS = frozenset({"ensemble", "distill"})
"""Merge methods that combine their sources' predictions."""

DATA_DEPENDENT_METHODS = frozenset({"atlas", "fisher", "git_re_basin", "regmean", "regmean_plusplus"})
"""Merge methods that use training data. Each is an operation of the same name."""


class MergeEntry(Struct, rename={"requested": "asked"}):
    """A source or a candidate.

    Attributes:
        label: Display name.
        arguments: Arguments of `Task.model`.
        recipe: A candidate's merge method, run with `options` on the sources numbered in `members`.
        searched: The options chosen by the search, in the form of its space.
        rounds: Its metrics at each rung of that search, the last on all validation data; see `OptionSearch`.
        requested: Its merge has been requested.
        weights: NONE before the merge, and again once it is eliminated.
        metrics: Whole-split means, by split and name.
        note: Remark for the results table.
        place: Index of its method in the settings.
        cross_fitted: Out-of-fold metrics, used if its weights were fitted to validation data; see the "ensemble"
            and "best_source" operations.
        speculative: It is evaluated ahead of time and may never be needed.
        is_baseline: It is evaluated only for comparison with the chosen candidate.
        converted: A source's weights for the merged model's arguments, if they differ from `weights`.
        predicting: A source's `predictions` have been requested, for an ensemble.
    """

    label: str
    arguments: dict[str, Any]
    recipe: str = ""
    options: dict[str, Any] = {}
    searched: dict[str, Any] = {}
    rounds: list[dict[str, float]] = []
    members: list[int] = []
    requested: bool = False
    weights: Ref = NONE
    evaluation: Evaluation | None = None
    metrics: dict[str, dict[str, float]] = {}
    note: str = ""
    place: int = 0
    cross_fitted: dict[str, float] = {}
    speculative: bool = False
    predicting: bool = False
    predictions: Ref = NONE
    is_baseline: bool = False
    converted: Ref = NONE

    @property
    def has_equal_weights(self) -> bool:
        return not self.searched and MethodChoice(self.recipe, self.options) in (EQUAL_ENSEMBLE, UNIFORM_SOUP)

    @property
    def is_evaluated(self) -> bool:
        return "validation" in self.metrics

    @property
    def split_metrics(self) -> Mapping[str, float]:
        """The metrics, named `<split>_<name>`."""
        return {f"{split}_{name}": value for split, named in self.metrics.items() for name, value in named.items()}

    def record_merge(self, completed: WorkResult) -> None:
        """Record the finished merge. Metrics without a dot in their name form the note."""
        self.weights, metrics = completed.result.outputs["weights"], completed.result.metrics
        self.arguments |= {name: int(value) for name, value in metrics.items() if name.startswith(ENSEMBLE)}
        self.cross_fitted = {
            name.removeprefix(CROSS_FITTED): value for name, value in metrics.items() if name.startswith(CROSS_FITTED)
        }
        members = map("weight.{}".format, range(len(self.members)))
        weights = ", ".join(f"{metrics[name]:.2g}" for name in members if name in metrics)
        notes = [f"{name} {value:.4g}" for name, value in sorted(metrics.items()) if "." not in name]
        self.note = ", ".join([f"weights {weights}", *notes] if weights else notes)

    @property
    def selection_metrics(self) -> dict[str, float]:
        """The validation metrics used for selection.

        They are out-of-fold if the model was fitted to validation data (except negative flips), and cover only a subset
        if it was eliminated early.
        """
        metrics = self.metrics["validation"] if self.is_evaluated else self.rounds[-1]
        if not self.cross_fitted:
            return metrics
        return {name: metrics[name] for name in (NEGATIVE_FLIPS,) if name in metrics} | self.cross_fitted

    def value(self, metric: str) -> float:
        """Return a selection metric, or NaN if it is missing."""
        return self.selection_metrics.get(metric, nan)

    def copy_results_from(self, other: MergeEntry) -> None:
        """Share the weights and metrics of an identical model."""
        self.requested, self.weights = True, other.weights
        self.metrics = {split: dict(metrics) for split, metrics in other.metrics.items()}
        self.note = f"{other.label} alone, the best source"


def make_entry(
    label: str,
    arguments: Mapping[str, Any],
    *,
    recipe: str = "",
    options: Mapping[str, Any] | None = None,
    members: Sequence[int] = (),
) -> MergeEntry:
    return MergeEntry(label, dict(arguments), recipe, dict(options or {}), members=list(members))


def make_candidate(
    settings: MergeSettings,
    sources: Sequence[MergeEntry],
    index: int,
    members: list[int],
    searched: Mapping[str, Any] | None = None,
    *,
    speculative: bool = False,
) -> MergeEntry:
    """Create a candidate for the method at index `index`, with the options that a search chose, if any."""
    choice = settings.methods[index]
    options = resolve_options(choice.options, searched or {})
    entry = _make_merged_entry(settings, sources, MethodChoice(choice.recipe, options), members)
    entry.place = index
    entry.searched = dict(searched or {})
    entry.speculative = speculative
    return entry


def make_baseline(settings: MergeSettings, sources: Sequence[MergeEntry], chosen: MergeEntry) -> MergeEntry:
    """Create the equal-weights counterpart of the chosen candidate: an ensemble if it has one, or else a soup."""
    recipes = [choice.recipe for choice in settings.methods] if chosen.recipe == "best_source" else [chosen.recipe]
    choice = EQUAL_ENSEMBLE if ENSEMBLING_METHODS.intersection(recipes) else UNIFORM_SOUP
    entry = _make_merged_entry(settings, sources, choice, list(range(len(sources))))
    entry.is_baseline = True
    return entry


def _make_merged_entry(
    settings: MergeSettings, sources: Sequence[MergeEntry], choice: MethodChoice, members: list[int]
) -> MergeEntry:
    arguments: Mapping[str, Any] = settings.model
    if choice.recipe not in (*ENSEMBLING_METHODS, "best_source", "greedy_soup"):
        members = [member for member in members if member not in settings.unaveraged]
    if choice.recipe == "ensemble":
        arguments = {MEMBERS: [sources[member].arguments for member in members]}
    label = format_method_label(choice.recipe, choice.options)
    if choice.recipe == "greedy_soup":
        label += f" of {len(members)}"
        arguments = _choose_soup_arguments(settings, sources, members)
    if choice.recipe == "best_source":
        arguments = sources[members[0]].arguments
        label += f" ({sources[members[0]].label})"
    return make_entry(label, arguments, recipe=choice.recipe, options=choice.options, members=members)


def _choose_soup_arguments(
    settings: MergeSettings, sources: Sequence[MergeEntry], members: list[int]
) -> Mapping[str, Any]:
    """Return the best source's arguments, with the merge's own unless the soup is that source and shares its score."""
    best = sources[members[0]].arguments
    if len(members) == 1:
        return best
    if any(sources[member].converted for member in members):
        return settings.model
    inherited = sources[0].arguments.items()
    return best | {name: value for name, value in settings.model.items() if (name, value) not in inherited}


def build_merge_request(
    settings: MergeSettings, entry: MergeEntry, sources: Sequence[MergeEntry], base: Ref, best_source: int
) -> tuple[str, Mapping[str, Ref], Mapping[str, Any]]:
    """Return the operation that builds a candidate from the run's sources, with its inputs and parameters."""
    members = sources if entry.recipe == "best_source" else [sources[member] for member in entry.members]
    inputs = {f"source.{number}": source.weights for number, source in enumerate(members)}
    if entry.recipe in ENSEMBLING_METHODS:
        inputs |= {f"predictions.{number}": source.predictions for number, source in enumerate(members)}
    if entry.recipe in ("best_source", "distill"):
        selection = {"best": best_source, "metric": settings.metric, "mode": settings.mode}
        options = {"options": entry.options} if entry.recipe == "distill" else {}
        return entry.recipe, inputs, {"members": [source.arguments for source in sources], **selection, **options}
    if entry.recipe == "ensemble":
        return "ensemble", inputs, {"members": entry.arguments[MEMBERS], "options": entry.options, "cross_fit": True}
    inputs = {f"source.{number}": source.converted or source.weights for number, source in enumerate(members)}
    if base:
        inputs["base"] = base
    params = {"options": entry.options, "sources": len(members), "model": entry.arguments}
    if entry.recipe in DATA_DEPENDENT_METHODS:
        return entry.recipe, inputs, params
    method = "uniform" if entry.recipe == "greedy_soup" else entry.recipe
    return "merge", inputs, {**params, "method": method}

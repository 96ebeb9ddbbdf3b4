"""Validation rules for the `merge` section."""

from __future__ import annotations

from collections.abc import Iterator

from ripieno.orchestrator.engine.spaces.merge_search_space import is_range
from ripieno.orchestrator.spec.merge_section import Merge, has_unknown_count
from ripieno.orchestrator.spec.top_level_schema import Spec
from ripieno.orchestrator.spec.validation_errors import Keys, Violation, format_keys, reject

SOURCES, BASE, PARENTS, METHOD = (("merge", key) for key in ("sources", "base", "parents", "method"))

MAX_RECIPES = 1000
"""Maximum number of candidates in one merge."""


def validate_merge(spec: Spec) -> Iterator[Violation]:
    merge = spec.merge
    assert merge is not None
    if spec.of_files:
        yield from _validate_without_task(spec, merge)
    yield from _validate_sources(merge)
    if (recipes := merge.recipes) > MAX_RECIPES:
        why = f"expands to {recipes:,} option combinations; the maximum is {MAX_RECIPES:,}. List fewer values."
        yield reject(METHOD, why)
    if not merge.method:
        yield reject(METHOD, "is an empty list. Name a method, such as greedy_soup.")
    if {name for recipe in merge.method for name in recipe} == {"best_source"}:
        why = "is only best_source, which merges nothing. List it with another method, such as [uniform, best_source]."
        yield reject(METHOD, why)
    for number, recipe in enumerate(merge.method):
        keys: Keys = (*METHOD, number) if len(merge.method) > 1 else METHOD
        if len(recipe) != 1:
            yield reject(
                keys,
                f"has {len(recipe)} merge methods in one entry. Write a list with one method per entry, such as "
                "[ties, greedy_soup].",
                METHOD,
            )
        for name, options in recipe.items():
            empty = [option for option, value in options.items() if value == []]
            if empty:
                yield reject((*keys, name, empty[0]), "is an empty list. Give at least one value.", METHOD)
            if name == "ensemble" and isinstance(weights := options.get("weights"), dict) and "auto" in str(weights):
                why = "searches over auto, which is itself a choice. Write a list, such as [auto, stacked]."
                yield reject((*keys, name, "weights"), why, METHOD)


def _validate_without_task(spec: Spec, merge: Merge) -> Iterator[Violation]:
    """Reject the options that need a task's model or data, in a merge without a task."""
    needs = "needs a Task class. Set the spec's `task` key to package.module:Class."
    if merge.parents is not None:
        yield reject(PARENTS, f"trains models, which {needs}", ("task",))
    if merge.recipes != 1 or any(is_range(value) for _, options in merge.grid for value in options.values()):
        why = (
            "describes several merged models, but choosing among them needs a Task class. Name one method with one "
            "value per option, or set the spec's `task` key to package.module:Class."
        )
        yield reject(METHOD, why, ("task",))
    if merge.registered_as is not None:
        yield reject(("merge", "registered_as"), f"logs a loadable MLflow model, which {needs}", ("task",))
    if merge.negative_flips is not None:
        yield reject(("merge", "negative_flips"), f"is measured on validation data, which {needs}", ("task",))
    if spec.then:
        yield reject(("then",), f"adds a stage, which {needs}", ("task",))


def _validate_sources(merge: Merge) -> Iterator[Violation]:
    if merge.frozen and merge.parents is None:
        why = "has no effect without merge.parents, because nothing is trained. Remove merge.frozen."
        yield reject(("merge", "frozen"), why, PARENTS)
    if merge.negative_flips is not None and merge.parents is None and merge.base is None:
        why = (
            "compares the merged model's predictions with a base model's, but there is no base model. Set merge.base "
            "to the model that the sources were fine-tuned from."
        )
        yield reject(("merge", "negative_flips"), why, BASE)
    if merge.parents is not None:
        for name in ("sources", "base", "weights_in", "so_far"):
            keys = ("merge", name)
            if getattr(merge, name):
                why = (
                    f"is set, but {format_keys(PARENTS)} already trains the models to merge and their base model. "
                    f"Remove {format_keys(keys)} or {format_keys(PARENTS)}."
                )
                yield reject(keys, why, PARENTS)
    elif not merge.sources:
        why = "is empty. List the models to merge, or train them in this run with parents: {count: 4}."
        yield reject(SOURCES, why, PARENTS)
    elif merge.max_sources < 2 and merge.base is None and not has_unknown_count(merge.sources[0]):
        why = "has only one model. List at least two, or set merge.base to merge the model with its base model."
        yield reject(SOURCES, why, BASE)

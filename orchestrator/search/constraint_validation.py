"""Validation rules for `search.constraints`: syntax, parameter names and feasibility."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import replace
from random import Random

from ripieno.orchestrator.engine.spaces.search_space import Choice, Config, Space
from ripieno.orchestrator.engine.spaces.search_space_constraints import (
    ConstraintInvalid,
    find_compared_strings,
    find_constraint_names,
)
from ripieno.orchestrator.engine.spaces.space_parsing import walk_parameters
from ripieno.orchestrator.spec.top_level_schema import Spec
from ripieno.orchestrator.spec.validation_errors import Keys, Violation, reject
from ripieno.orchestrator.text_formatting import did_you_mean

DRAWS, MIN_FEASIBLE = 1000, 10
UNSUPPORTED_METHODS = ("pbt", "autohas")  # these methods mutate configurations instead of only sampling them


def add_constraints(spec: Spec, space: Space) -> Space:
    """Return the space with the constraints of the spec's search."""
    assert spec.search is not None
    return replace(space, constraints=tuple(spec.search.constraints))


def validate_constraints(spec: Spec, space: Space) -> Iterator[Violation]:
    search, space = spec.search, add_constraints(spec, space)
    assert search is not None
    if search.constraints and search.method.name in UNSUPPORTED_METHODS:
        why = f"are not supported by {search.method.name}. Remove search.constraints, or set search.method to asha."
        yield reject(("search", "constraints"), why, ("search", "method"))
        return
    known = {parameter.name for _, parameter in walk_parameters(space)}
    configs = [space.sample(Random(number)) for number in range(DRAWS)] if search.constraints and known else []
    valid = True
    for number, text in enumerate(search.constraints):
        keys: Keys = ("search", "constraints", number)
        if why := find_syntax_error(text, known) or _find_evaluation_error(
            replace(space, constraints=(text,)), configs
        ):
            valid = False
            yield reject(keys, f"is {text!r}, which {why}")
    found = sum(map(space.allows, configs)) if valid else DRAWS
    if configs and found < MIN_FEASIBLE:
        alternative = (
            "Narrow the ranges in search.space so that more configurations satisfy the constraints."
            if found
            else "Loosen search.constraints or widen search.space."
        )
        why = f"are satisfied by {found or 'none'} of {DRAWS:,} configurations sampled from search.space. {alternative}"
        yield reject(("search", "constraints"), why, ("search", "space"))


def apply_constraints(spec: Spec, space: Space) -> Space:
    """Return the space with the search's constraints, or unchanged if they are invalid (reported elsewhere)."""
    return space if any(validate_constraints(spec, space)) else add_constraints(spec, space)


def check_compared_choices(space: Space) -> Iterator[Violation]:
    """Reject a constraint that compares a parameter with a string that it never has, which may void the constraint."""
    choices: dict[str, list[object]] = {}
    for _, parameter in walk_parameters(space):
        options = parameter.domain.options if isinstance(parameter.domain, Choice) else ()
        choices.setdefault(parameter.name, []).extend(option.value for option in options)
    for number, text in enumerate(space.constraints):
        for name, value in find_compared_strings(text):
            if name in choices and value not in choices[name]:
                why = f"compares {name} with {value!r}, which is not among its choices {choices[name]}. Correct it."
                yield reject(("search", "constraints", number), why, ("search", "space"))


def find_syntax_error(text: str, known: set[str]) -> str:
    """Describe a constraint's syntax or name error as the end of a sentence; "" if there is none."""
    try:
        named = list(find_constraint_names(text))
    except ConstraintInvalid as error:
        return f"{error}."
    unknown = next((name for name in named if name not in known), None)
    if unknown is not None:
        return f"uses {unknown}, a name that is not in search.space{did_you_mean(unknown, sorted(known))}"
    return "" if named else "uses no parameter of search.space."


def _find_evaluation_error(space: Space, configs: Sequence[Config]) -> str:
    for config in configs:
        try:
            space.allows(config)
        except (TypeError, ArithmeticError) as error:
            return f"cannot be evaluated for {config}: {error}."
    return ""

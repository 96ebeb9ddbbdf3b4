"""Merge method options given as ranges, and their conversion to and from a search space."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from ripieno.orchestrator.engine.spaces.search_space import Config, Space
from ripieno.orchestrator.engine.spaces.space_parsing import SpaceProblem, read_space

ALONG = "along"
"""Key for values along the model's depth: a list of values or, next to a range, the number of positions searched."""

EACH = "each"
"""Key for per-source values: a list of values or, next to a range, the number of sources."""

MATCH = "match"
"""Key for values by tensor name pattern, each of which may be a range."""

MAX_POSITIONS = 16
PLACES = {ALONG: "positions to search along the model", EACH: "sources to search a value for"}


def is_range(option: object) -> bool:
    """Return True if the option, or any part of it, is searched."""
    if isinstance(option, Mapping) and isinstance(by_name := option.get(MATCH), Mapping):
        return any(map(is_range, by_name.values()))
    settled = isinstance(option, Mapping) and any(isinstance(option.get(key), list) for key in PLACES)
    return isinstance(option, Mapping) and MATCH not in option and not settled


def get_fixed_parts(option: Any) -> Any:
    """Return the fixed parts of an option; [] if there are none."""
    if not is_range(option):
        return option
    parts = ((pattern, get_fixed_parts(value)) for pattern, value in option.get(MATCH, {}).items())
    return {MATCH: fixed} if (fixed := {pattern: value for pattern, value in parts if value != []}) else []


def build_option_space(options: Mapping[str, Any]) -> tuple[Space, tuple[SpaceProblem, ...]]:
    """Build the search space of the options that are ranges.

    An option with `along`, `each` or `match` becomes one parameter per position, source or pattern: alpha.0, alpha.1, …
    """
    searched: dict[str, object] = {}
    faults: list[SpaceProblem] = []
    for name, option in sorted(options.items()):  # independent of the order in the spec
        _declare(name, option, searched, faults)
    if not searched:
        return Space(()), tuple(faults)
    space, others = read_space(searched)
    return space, (*faults, *others)


def resolve_options(options: Mapping[str, Any], chosen: Config) -> dict[str, Any]:
    """Replace every range by its value in `chosen`, a configuration from the space of `build_option_space`."""
    return {name: _resolve(name, option, chosen) for name, option in options.items()}


def _declare(name: str, option: Any, searched: dict[str, object], faults: list[SpaceProblem]) -> None:
    if not is_range(option):
        return
    if MATCH in option:
        for number, (_, part) in enumerate(sorted(option[MATCH].items())):
            _declare(f"{name}.{number}", part, searched, faults)
    elif (split_key := _find_split_key(option)) is None:
        searched[name] = option
    elif isinstance(count := option[split_key], int) and 2 <= count <= MAX_POSITIONS:
        rest = {key: value for key, value in option.items() if key != split_key}
        searched |= {f"{name}.{index}": rest for index in range(count)}
    else:
        why = (
            f"is {count}, but must be a list of fixed values, such as {split_key}: [0.2, 0.8], or the number of "
            f"{PLACES[split_key]}, from 2 to {MAX_POSITIONS}."
        )
        faults.append(SpaceProblem((name, split_key), why))


def _resolve(name: str, option: Any, chosen: Config) -> Any:
    """Resolve one option, using the parameter names that `_declare` gave its parts."""
    if not is_range(option):
        return option
    if MATCH in option:
        parts = enumerate(sorted(option[MATCH].items()))
        return {MATCH: {pattern: _resolve(f"{name}.{number}", value, chosen) for number, (pattern, value) in parts}}
    if split_key := _find_split_key(option):
        return {split_key: [chosen[f"{name}.{index}"] for index in range(option[split_key])]}
    return chosen[name]


def _find_split_key(option: Mapping[str, Any]) -> str | None:
    """Return the key (`along` or `each`) that splits a range into several parameters; None for a single value."""
    return next((key for key in PLACES if key in option), None)

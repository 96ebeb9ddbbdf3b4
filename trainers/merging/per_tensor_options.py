"""Merge options that vary by tensor or by source."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from fnmatch import fnmatchcase
from typing import Any

from ripieno.trainers.errors import describe_unmatched_pattern
from ripieno.trainers.merging.errors import OptionInvalid

ALONG = "along"
"""Key of a value interpolated from the first tensor to the last: {along: [0.2, 0.8]}."""

MATCH = "match"
"""Key of values selected by tensor name: {match: {"*norm*": 1, "*": 0.3}}. The longest matching pattern wins."""

EACH = "each"
"""Key of one value per source, in source order: {each: [1, 1, -1]}."""


def has_varying_options(options: Mapping[str, Any]) -> bool:
    """Return whether any option varies by tensor or by source."""
    return any(_has_key(value, key) for value in options.values() for key in (ALONG, MATCH, EACH))


def iter_source_counts(value: Any) -> Iterator[int]:
    """Yield the source counts that an option value requires. A searched option states its count as an integer."""
    if isinstance(value, Mapping) and isinstance(by_name := value.get(MATCH), Mapping):
        yield from (count for item in by_name.values() for count in iter_source_counts(item))
    elif isinstance(value, Mapping) and isinstance(given := value.get(EACH), int | list):
        yield given if isinstance(given, int) else len(given)


def resolve_tensor_options(options: Mapping[str, Any], tensor: str, depth: float) -> Mapping[str, Any]:
    """Resolve the options for one tensor. `depth` is its position, from 0 (first) to 1 (last)."""
    return {name: _resolve(value, tensor, depth) for name, value in options.items()}


def require_matching_patterns(method: str, options: Mapping[str, Any], tensors: Collection[str]) -> None:
    """Raise OptionInvalid if a pattern matches no tensor."""
    for name, value in options.items():
        for pattern in _iter_patterns(value):
            if not any(fnmatchcase(tensor, pattern) for tensor in tensors):
                raise OptionInvalid(method, name, describe_unmatched_pattern(pattern, [*tensors]))


def _iter_patterns(value: object) -> Iterator[str]:
    if isinstance(value, Mapping) and isinstance(by_name := value.get(MATCH), Mapping):
        yield from by_name
        for item in by_name.values():
            yield from _iter_patterns(item)


def _resolve(value: Any, tensor: str, depth: float) -> Any:
    if _has_key(value, MATCH):
        fitting = (pattern for pattern in value[MATCH] if fnmatchcase(tensor, pattern))
        return _resolve(value[MATCH][max(fitting, key=lambda pattern: (len(pattern), pattern))], tensor, depth)
    if _has_key(value, EACH):
        return tuple(value[EACH])
    return _interpolate(value[ALONG], depth) if _has_key(value, ALONG) else value


def _interpolate(values: Sequence[float], depth: float) -> float:
    """Interpolate linearly between the two nearest values."""
    before = min(int(depth * (len(values) - 1)), len(values) - 2)
    share = depth * (len(values) - 1) - before
    return (1 - share) * values[before] + share * values[before + 1]


def _has_key(value: object, key: str) -> bool:
    return isinstance(value, Mapping) and key in value

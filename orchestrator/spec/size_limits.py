"""Limits on the size, depth and values of a spec, applied before any other validation."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from math import isfinite
from typing import Any

from ripieno.orchestrator.spec.validation_errors import Keys, Problem, SpecInvalid, format_keys, format_value
from ripieno.orchestrator.spec.yaml_loading import MAX_DEPTH, Source
from ripieno.trainers.yaml_reader import MAX_VALUES

MAX_STRING_LENGTH = 10_000
"""Maximum length of a string or key. Nonzero floats must be safe to square, and integers must fit in 64 bits."""

LARGEST, SMALLEST = 1e30, 1e-100
"""Magnitude limits of a nonzero float, so that it can be squared. Integers must fit into 64 bits."""


@dataclass(frozen=True, slots=True)
class InvalidValue:
    """Marker that replaces a value beyond the limits. `why` completes a message that starts with its key."""

    why: str


@dataclass(slots=True)
class SanitizedData:
    """A copy of a spec's data, with `InvalidValue` for values beyond the limits and without invalid keys."""

    source: Source
    problems: list[Problem] = field(default_factory=list)
    values: int = 0

    @property
    def data(self) -> dict[str, Any]:
        """The copy. Raises `SpecInvalid` if there are too many values."""
        copied: dict[str, Any] = self._copy_value(self.source.data, ())
        return copied

    def _copy_value(self, value: Any, keys: Keys) -> Any:
        self.values += 1
        if self.values > MAX_VALUES:
            raise SpecInvalid((Problem(self.source.place(()), (), f"the spec has more than {MAX_VALUES:,} values."),))
        if isinstance(value, Mapping | list | tuple) and len(keys) >= MAX_DEPTH:
            return InvalidValue(f"is nested deeper than {MAX_DEPTH} levels.")
        if isinstance(value, Mapping):
            if keys[-1:] == ("id2label",):  # transformers writes class ids as integers
                value = {str(name) if type(name) is int and abs(name) < 2**31 else name: value[name] for name in value}
            return {name: self._copy_value(value[name], (*keys, name)) for name in value if self._is_name(name, keys)}
        if isinstance(value, list | tuple):
            return [self._copy_value(item, (*keys, number)) for number, item in enumerate(value)]
        why = _check_scalar(value)
        return InvalidValue(why) if why else value

    def _is_name(self, name: object, above: Keys) -> bool:
        keys = (*above, name if isinstance(name, str) and not _check_scalar(name) else format_value(name))
        if keys[-1] == name:
            return True
        why = (
            "is not a string; put it in quotes" if not isinstance(name, str) else _check_scalar(name).removesuffix(".")
        )
        self.problems.append(
            Problem(self.source.place(keys), keys, f"{format_keys(keys)}: the key {format_value(name)} {why}.")
        )
        return False


def _check_scalar(value: object) -> str:
    """Describe the limit that a scalar violates, or return ""."""
    if isinstance(value, str):
        if len(value) > MAX_STRING_LENGTH:
            return f"has {len(value):,} characters; the maximum is {MAX_STRING_LENGTH:,}."
        invalid = next(
            (character for character in value if character == "\0" or "\ud800" <= character <= "\udfff"), None
        )
        return "" if invalid is None else f"contains the invalid character U+{ord(invalid):04X}."
    if isinstance(value, int) and not isinstance(value, bool) and not -(2**63) <= value < 2**63:
        return "is an integer that does not fit in 64 bits. Use a value closer to 0."
    if isinstance(value, float) and isfinite(value) and abs(value) > LARGEST:
        return f"is {value:g}; the maximum magnitude is {LARGEST:g}."
    if isinstance(value, float) and 0 < abs(value) < SMALLEST:
        return f"is {value:g}; the minimum nonzero magnitude is {SMALLEST:g}."
    return ""

"""Validation of single values: limits on a spec's size and depth first, then pydantic's errors as readable messages."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from copy import deepcopy
from dataclasses import dataclass, field
from itertools import pairwise
from math import isfinite
from pathlib import Path
from typing import Any

from pydantic import ValidationError
from pydantic_core import ErrorDetails

from ripieno._shared.run_format import FORMAT
from ripieno.orchestrator.spec.federated_search import SHARED_KEYS
from ripieno.orchestrator.spec.json_schema_lookup import (
    describe_allowed,
    get_description,
    list_child_keys,
    list_enum_values,
    suggest_key,
)
from ripieno.orchestrator.spec.top_level_schema import VERBS, Spec
from ripieno.orchestrator.spec.validation_errors import Keys, Problem, SpecInvalid, format_keys, format_value
from ripieno.orchestrator.spec.yaml_loading import MAX_DEPTH, Source, read_file
from ripieno.orchestrator.text_formatting import did_you_mean, format_suggestion
from ripieno.trainers.yaml_reader import MAX_VALUES

MAX_STRING_LENGTH = 10_000
"""Maximum length of a string or key. Nonzero floats must be safe to square, and integers must fit in 64 bits."""

LARGEST, SMALLEST = 1e30, 1e-100
"""Magnitude limits of a nonzero float, so that it can be squared. Integers must fit into 64 bits."""
PLACEHOLDERS: Mapping[Keys, object] = {
    ("task",): "",
    ("command", "args"): ["program"],
    ("serve", "sites"): ["site"],
    ("optimizer", "name"): "sgd",
    ("optimizer", "lr"): 1.0,
    **{(verb, "workers"): 1 for verb in VERBS},
}
"""Placeholders for invalid required values, by path suffix, so that the rest can still be validated."""

INTERVAL_FORMS: Mapping[str, str] = {"train": "{epochs: X} or {rounds: N}", "federate": "{rounds: N}"}
"""Valid forms of evaluate_every, by verb."""


MERGEKIT: Keys = ("merge_method",)
"""A key that identifies a mergekit configuration."""

MAX_REPORTED = 100
"""Maximum number of single-value errors reported."""

DEPENDENT_DEFAULT_ERROR = "default_factory_not_called"
"""Pydantic's error type for a default that depends on invalid values."""

MAX_PASSES = 50
"""Maximum number of validation passes. Each removes invalid values, which can expose others."""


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


def validate_fields(source: Source) -> tuple[Spec, tuple[Problem, ...]]:
    """Validate single values.

    Returns:
        The spec, with defaults or placeholders for invalid values, and one problem per invalid value.

    Raises:
        SpecInvalid: The data cannot be repaired, has too many values, or is a mergekit configuration.
    """
    if MERGEKIT[0] in source.data:
        why = "this is a mergekit configuration, not a spec. Merge it with `ripieno merge FILE --out FOLDER`."
        raise SpecInvalid((Problem(source.place(MERGEKIT), MERGEKIT, f"{format_keys(MERGEKIT)}: {why}"),))
    sanitized = SanitizedData(source)
    data = sanitized.data
    problems: dict[Keys, Problem] = {}
    for _ in range(MAX_PASSES):
        try:
            return Spec.model_validate(data), (*sanitized.problems, *problems.values())
        except ValidationError as invalid:
            found = (error for error in invalid.errors(include_url=False) if error["type"] != DEPENDENT_DEFAULT_ERROR)
            errors = [(_convert_location(error["loc"], data), error) for error in found]
        errors = [(keys, error) for keys, error in errors if not _is_implied(error, data)] or errors
        if not problems:  # later passes find only errors caused by the repairs
            sentences = (_describe_error(keys, error, data) for keys, error in errors[:MAX_REPORTED])
            problems = {keys: Problem(source.place(keys), keys, message) for keys, message in sentences}
            if hidden := len(errors[MAX_REPORTED:]):
                problems[()] = Problem("", (), f"{hidden:,} more values are invalid. Fix the listed ones first.")
        for keys, error in errors:
            _repair(data, keys[:-1] if error["type"] == "missing" and _get_placeholder(keys) is None else keys)
    raise SpecInvalid((*sanitized.problems, *problems.values()))


def _is_implied(error: ErrorDetails, data: Any) -> bool:
    """Return whether an error is about a key that a federated search copied from the other section."""
    match error["loc"]:
        case ("then", int(number), *rest):
            return _is_implied({**error, "loc": tuple(rest)}, data["then"][number])
        case ("search" | "federate" as verb, key, *_) if key in SHARED_KEYS:
            return data.get(verb) is None or (error["type"] != "missing" and key not in data[verb])
    return False


def _convert_location(loc: Sequence[str | int], data: Any) -> Keys:
    """Convert a pydantic error location to a key path, without the union and type steps."""
    keys: list[str | int] = []
    for number, step in enumerate(loc, start=1):
        if data == step and number < len(loc):  # a bare name that lacks a required option
            keys.append(step)
            data = {}
        elif step in data if isinstance(data, dict) else isinstance(data, list) and isinstance(step, int):
            keys.append(step)
            data = data[step]
    missing = loc and loc[-1] not in keys[-1:] and isinstance(data, dict) and loc[-1] in list_child_keys(tuple(keys))
    return (*keys, loc[-1]) if missing else tuple(keys)


def _repair(data: Any, keys: Keys) -> None:
    """Remove the innermost mapping key on the path, or insert its placeholder. An invalid stage is emptied."""
    if not keys:
        return
    while isinstance(keys[-1], int) and keys[:-1] != ("then",):
        keys = keys[:-1]
    for key, following in pairwise(keys):
        if isinstance(data, dict) and data.get(key) == following:  # a bare name that lacks a required option
            del data[key]
            return
        if isinstance(data, list) and isinstance(key, int):
            data = data[key]
        else:
            data = data.get(key, {}) if isinstance(data, dict) else {}
    if (placeholder := _get_placeholder(keys)) is not None:
        data[keys[-1]] = deepcopy(placeholder)
    elif isinstance(keys[-1], int):  # an invalid stage keeps its index
        data[keys[-1]] = {}
    elif isinstance(data, dict):  # unless a placeholder replaced the parent
        data.pop(keys[-1], None)


def _get_placeholder(keys: Keys) -> object:
    """Return the placeholder for a required value, or None."""
    return next((value for last, value in PLACEHOLDERS.items() if keys[-len(last) :] == last), None)


def _describe_error(keys: Keys, error: ErrorDetails, data: Any) -> tuple[Keys, str]:
    """Return the key path and the message for a pydantic error."""
    if isinstance(error["input"], InvalidValue):
        return keys, f"{format_keys(keys)} {error['input'].why}"
    kind, value = error["type"], format_value(error["input"])
    if keys[:2] == ("command", "args") and kind in ("list_type", "string_type"):
        expected = "a list" if kind == "list_type" else "a string"
        example = "[python, train.py, --out, '{checkpoint_dir}']"
        return keys, f"{format_keys(keys)}: {value} is not {expected}. No shell reads a command; write {example}."
    if keys[:2] == ("schedule", "after") and kind == "string_pattern_mismatch":
        return keys, f"schedule.after: {value} is not a run's name. List the names alone, such as [train, search]."
    if keys == ("format",):
        return keys, (
            f"format: {value} is not supported; this Ripieno release supports formats up to {FORMAT}. "
            "Remove the `format` key, which Ripieno sets itself, or upgrade Ripieno."
        )
    if keys[0] in INTERVAL_FORMS and keys[1:2] == ("evaluate_every",) and _is_key_error(keys, kind):
        return (
            keys[:2],
            f"{format_keys(keys[:2])}: "
            f"{format_value(data[keys[0]]['evaluate_every'])} is not {INTERVAL_FORMS[str(keys[0])]}.",
        )
    if kind == "value_error" and keys[-2:] == ("deepspeed", "config") and isinstance(error["input"], str):
        return keys, f"{format_keys(keys)}: {error['ctx']['error']}."
    if kind == "value_error" and isinstance(error["input"], dict) and error["input"]:
        return keys, (
            f"{format_keys(keys)}: {value} has {len(error['input'])} keys, but only one is allowed. Remove the others."
        )
    # A bare name, which `OneOf` expanded to a mapping.
    if kind == "extra_forbidden" and error["loc"][-1] not in keys[-1:]:
        unknown, known = str(error["loc"][-1]), list_child_keys(keys)
        return (
            keys,
            f"{format_keys(keys)}: "
            f"{format_value(unknown)} is not one of {', '.join(known)}{did_you_mean(unknown, known)}",
        )
    if kind == "extra_forbidden":
        return (
            keys,
            f"{format_keys(keys)}: no such key{format_suggestion(suggest_key(keys))} Allowed: "
            f"{', '.join(list_child_keys(keys[:-1])) or 'none'}.",
        )
    if kind == "missing":
        return keys, f"{format_keys(keys)}: missing; expected {describe_allowed(keys)} ({get_description(keys)})."
    if kind == "finite_number":
        return keys, f"{format_keys(keys)}: {value} is not finite; expected {describe_allowed(keys)}."
    if kind == "too_long":
        return (
            keys,
            f"{format_keys(keys)}: has {len(error['input']):,} entries; the maximum is {error['ctx']['max_length']:,}.",
        )
    if kind == "less_than_equal":
        return keys, f"{format_keys(keys)}: {value} is not {describe_allowed(keys, whole_range=True)}."
    return (
        keys,
        f"{format_keys(keys)}: {value} is not "
        f"{describe_allowed(keys)}{did_you_mean(str(error['input']), list_enum_values(keys))}",
    )


def _is_key_error(keys: Keys, kind: str) -> bool:
    """Return whether an error concerns the key of a one-key mapping, not its value."""
    return len(keys) == 2 or (len(keys) == 3 and kind in ("missing", "extra_forbidden"))


def load(file: Path) -> Spec:
    """Load a spec file, checking single values but nothing that it names outside.

    Raises:
        SpecInvalid: The file is damaged, or of a newer format.
    """
    spec, broken = validate_fields(read_file(file))
    if broken:
        raise SpecInvalid(broken)
    return spec

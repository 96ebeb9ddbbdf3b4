"""A spec's single values: what pydantic finds in them, as sentences for people."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from copy import deepcopy
from itertools import pairwise
from typing import Any

from pydantic import ValidationError
from pydantic_core import ErrorDetails

from orchestrator.spec.models import BEHAVIOR, VERBS, Spec
from orchestrator.spec.problems import Keys, Problem, SpecInvalid, dotted, shown
from orchestrator.spec.schema import allowed, meaning, names, nearest_key, options
from orchestrator.spec.sound import Sound, Unsound
from orchestrator.spec.source import Source
from orchestrator.words import did_you_mean, meant

STAND_INS: Mapping[Keys, object] = {
    ("task",): "",
    ("serve", "sites"): ["site"],
    ("optimizer", "name"): "sgd",
    ("optimizer", "lr"): 1.0,
    **{(verb, "workers"): 1 for verb in VERBS},
}
"""By the last keys: for required values that are broken, so that the rest can still be looked at."""

EVERY: Mapping[str, str] = {"train": "{epochs: X} or {rounds: N}", "federate": "{rounds: N}"}
"""By verb: what evaluate_every may be."""


MERGEKIT: Keys = ("merge_method",)
"""What mergekit's configurations have, and no spec."""

MOST_TOLD = 100
"""Problems of single values."""

FOLLOWS = "default_factory_not_called"
"""Pydantic's error of a default that goes by other values, some of which are broken."""

PASSES = 50
"""At most, to find what mending uncovered; each takes something out."""


def shape(source: Source) -> tuple[Spec, tuple[Problem, ...]]:
    """The spec, with stand-ins and defaults for what is broken, and a problem for each broken value.

    Raises:
        SpecInvalid: nothing is left of it, so broken it is, or it holds too many values, or it is mergekit's.
    """
    if MERGEKIT[0] in source.data:
        why = "this is a configuration of mergekit; `python -m ripieno.merging FILE --out FOLDER` merges as it says."
        raise SpecInvalid((Problem(source.place(MERGEKIT), MERGEKIT, f"{dotted(MERGEKIT)}: {why}"),))
    sound = Sound(source)
    data = sound.data
    problems: dict[Keys, Problem] = {}
    for _ in range(PASSES):
        try:
            return Spec.model_validate(data), (*sound.problems, *problems.values())
        except ValidationError as invalid:
            found = (error for error in invalid.errors(include_url=False) if error["type"] != FOLLOWS)
            errors = [(_keys(error["loc"], data), error) for error in found]
        if not problems:  # the first pass finds all; later ones only what our mending uncovered
            sentences = (_sentence(keys, error, data) for keys, error in errors[:MOST_TOLD])
            problems = {keys: Problem(source.place(keys), keys, message) for keys, message in sentences}
            if more := len(errors[MOST_TOLD:]):
                problems[()] = Problem("", (), f"{more:,} more values are wrong; mend those that are named first.")
        for keys, error in errors:
            _mend(data, keys[:-1] if error["type"] == "missing" and _stand_in(keys) is None else keys)
    raise SpecInvalid((*sound.problems, *problems.values()))


def _keys(loc: Sequence[str | int], data: Any) -> Keys:
    """Where an error stands, without the steps through unions and types that pydantic adds."""
    keys: list[str | int] = []
    for number, step in enumerate(loc, start=1):
        if data == step and number < len(loc):  # a name alone, which lacks an option
            keys.append(step)
            data = {}
        elif step in data if isinstance(data, dict) else isinstance(data, list) and isinstance(step, int):
            keys.append(step)
            data = data[step]
    missing = loc and loc[-1] not in keys[-1:] and isinstance(data, dict) and loc[-1] in names(tuple(keys))
    return (*keys, loc[-1]) if missing else tuple(keys)


def _mend(data: Any, keys: Keys) -> None:
    """Takes out the innermost key of a mapping on the way, or puts its stand-in; a stage is left without a verb."""
    while isinstance(keys[-1], int) and keys[:-1] != ("then",):
        keys = keys[:-1]
    for key, following in pairwise(keys):
        if isinstance(data, dict) and data.get(key) == following:  # a name alone, which lacks an option
            del data[key]
            return
        if isinstance(data, list) and isinstance(key, int):
            data = data[key]
        else:
            data = data.get(key, {}) if isinstance(data, dict) else {}
    if (stand_in := _stand_in(keys)) is not None:
        data[keys[-1]] = deepcopy(stand_in)
    elif isinstance(keys[-1], int):  # a stage, which keeps its number
        data[keys[-1]] = {}
    elif isinstance(data, dict):  # not where a stand-in took its place
        data.pop(keys[-1], None)


def _stand_in(keys: Keys) -> object:
    """What takes the place of a required value, or None."""
    return next((value for last, value in STAND_INS.items() if keys[-len(last) :] == last), None)


def _sentence(keys: Keys, error: ErrorDetails, data: Any) -> tuple[Keys, str]:
    """The keys to complain about, and the sentence, which names them."""
    if isinstance(error["input"], Unsound):
        return keys, f"{dotted(keys)} {error['input'].why}"
    kind, given = error["type"], shown(error["input"])
    if keys == ("behavior",):
        return keys, (
            f"behavior: {given} is not a behavior version that this Ripieno knows (1 to {BEHAVIOR}). "
            "Remove the key, which Ripieno sets itself, or upgrade Ripieno."
        )
    if keys[0] in EVERY and keys[1:2] == ("evaluate_every",) and _is_about_the_choice(keys, kind):
        return keys[:2], f"{dotted(keys[:2])}: {shown(data[keys[0]]['evaluate_every'])} is not {EVERY[str(keys[0])]}."
    if kind == "value_error" and isinstance(error["input"], dict) and error["input"]:
        return keys, f"{dotted(keys)}: {given} has {len(error['input'])} names; give exactly one."
    if (
        kind == "extra_forbidden" and error["loc"][-1] not in keys[-1:]
    ):  # a name for one that has its options spelled out
        wrong, known = str(error["loc"][-1]), names(keys)
        return (
            keys,
            f"{dotted(keys)}: {shown(wrong)} is not one of {', '.join(known)}{did_you_mean(wrong, known)}",
        )
    if kind == "extra_forbidden":
        return (
            keys,
            f"{dotted(keys)}: no such key{meant(nearest_key(keys))} Allowed: {', '.join(names(keys[:-1])) or 'none'}.",
        )
    if kind == "missing":
        return keys, f"{dotted(keys)}: missing; give {allowed(keys)} ({meaning(keys)})."
    if kind == "finite_number":
        return keys, f"{dotted(keys)}: {given} is not finite; allowed is {allowed(keys)}."
    if kind == "too_long":
        return (
            keys,
            f"{dotted(keys)}: has {len(error['input']):,} entries, and {error['ctx']['max_length']:,} are the most.",
        )
    if kind == "less_than_equal":
        return keys, f"{dotted(keys)}: {given} is not {allowed(keys, whole_range=True)}."
    return (
        keys,
        f"{dotted(keys)}: {given} is not {allowed(keys)}{did_you_mean(str(error['input']), options(keys))}",
    )


def _is_about_the_choice(keys: Keys, kind: str) -> bool:
    """Whether an error is about which of some one-key mappings it is, not about what that key holds."""
    return len(keys) == 2 or (len(keys) == 3 and kind in ("missing", "extra_forbidden"))

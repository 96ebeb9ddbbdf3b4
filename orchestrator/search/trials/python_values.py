"""Spaces written in Python: values that JSON cannot hold, constants, nested dicts and Ray Tune's ranges.

The search sees a flat space of JSON values. The objective is wrapped in a function that restores the original ones.
"""

from __future__ import annotations

import json
import os
import re
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field
from enum import Enum
from hashlib import sha256
from itertools import count
from math import isfinite
from types import CodeType, FunctionType
from typing import Any, cast

from ripieno.orchestrator.engine.spaces.search_space import Choice, Float, Int
from ripieno.orchestrator.engine.spaces.space_parsing import KINDS, read_space, to_plain_declaration
from ripieno.orchestrator.errors import BadInput
from ripieno.orchestrator.search.trials.objective_loading import import_function

MAX_LABEL_CHARS = 80
ADDRESS = re.compile(r" (object )?at 0x\w+")


@dataclass
class PythonValues:
    """The translation of one space.

    Attributes:
        originals: By parameter, each option under the JSON text of the value that stands for it.
        paths: The keys of each parameter of a nested dict.
        grid_points: The number of combinations of the parameters that are Ray Tune's `grid_search`.
        is_needed: Some configuration differs from its JSON form.
    """

    originals: dict[str, dict[str, Any]] = field(default_factory=dict)
    paths: dict[str, tuple[str, ...]] = field(default_factory=dict)
    is_needed: bool = False
    grid_points = 1

    def encode_space(self, space: Any, above: tuple[str, ...] = ()) -> Any:
        """Return a space as `search.space`. Anything that is not understood is left for validation to reject."""
        return dict(self._encode_parameters(space, above)) if isinstance(space, Mapping) else space

    def count_grid(self, encoded: Mapping[str, Any]) -> int:
        """Return the size of an encoded space with `grid_search`. Raises BadInput if it has other ranges."""
        space, faults = read_space(encoded)
        if not faults and space.size > self.grid_points:
            raise BadInput(
                "the space has tune.grid_search beside other ranges. Use ripieno.tune.Tuner, or write tune.choice."
            )
        return self.grid_points

    def encode_config(self, config: Mapping[str, Any], above: str = "") -> dict[str, Any]:
        """Return a hand-picked configuration in its JSON form."""
        encoded: dict[str, Any] = {}
        for key, value in config.items():
            name = f"{above}{key}"
            if isinstance(value, Mapping) and any(nested.startswith(f"{name}.") for nested in self.paths):
                encoded |= self.encode_config(value, f"{name}.")
            else:
                encoded[name] = self.encode_value(name, value) if name in self.originals else to_json_value(value)
        return encoded

    def encode_value(self, name: str, value: Any) -> Any:
        """Return the JSON value that stands for an option. Different options get different ones."""
        options, numbers = self.originals.setdefault(name, {}), count(2)
        encoded = plain = to_json_value(value)
        while not _is_same(options.setdefault(json.dumps(encoded), value), value):
            encoded = f"{plain} #{next(numbers)}"
        self.is_needed |= not _is_same(encoded, value)
        return encoded

    def decode_config(self, config: Mapping[str, Any]) -> dict[str, Any]:
        """Return a configuration as the objective expects it."""
        decoded: dict[str, Any] = {}
        for name, value in config.items():
            *above, key = self.paths.get(name, (name,))
            node = decoded
            for parent in above:
                node = node.setdefault(parent, {})
            node[key] = self.originals.get(name, {}).get(json.dumps(value), value)
        return decoded

    def _encode_parameters(self, space: Mapping[str, Any], above: tuple[str, ...]) -> Iterator[tuple[str, Any]]:
        for key, value in to_plain_declaration(space).items():
            name = ".".join(map(str, (*above, key)))
            if isinstance(value, Mapping) and not _is_range(value) and _has_range(value):
                yield from self._encode_parameters(value, (*above, key))
                continue
            if above:
                self.paths[name], self.is_needed = (*above, key), True
            if _is_grid(value):
                (options,) = map(list, cast("Mapping[str, Any]", value).values())
                value = {"choice": options}
                self.grid_points *= len(options)
            elif _is_from_tune(value):
                value = _convert_tune_range(name, value)
            elif not isinstance(value, Mapping | list | tuple | range) and not _is_foreign_range(value):
                value = {"choice": [value]}
            if isinstance(value, Mapping):
                value = {
                    kind: self._encode_options(name, given, above) if kind == "choice" else to_json_value(given)
                    for kind, given in value.items()
                }
            yield name, value

    def _encode_options(self, name: str, options: Any, above: tuple[str, ...]) -> Any:
        if isinstance(options, Mapping):
            return {option: self.encode_space(then, above) for option, then in options.items()}
        if not isinstance(options, list | tuple | range) and not getattr(options, "ndim", 0):
            return options
        return [
            {"value": self.encode_value(name, option["value"]), "then": self.encode_space(option["then"], above)}
            if isinstance(option, Mapping) and option.keys() == {"value", "then"}
            else self.encode_value(name, option)
            for option in options
        ]


@dataclass
class DecodingObjective:
    """An objective that receives the Python values of its configuration."""

    __wrapped__: Callable[..., Any] | str
    values: PythonValues

    def __setstate__(self, state: dict[str, Any]) -> None:
        vars(self).update(state)
        if isinstance(self.__wrapped__, str):
            self.__wrapped__ = import_function(self.__wrapped__)

    def __call__(self, config: Mapping[str, Any]) -> Any:
        assert callable(self.__wrapped__)
        return self.__wrapped__(self.values.decode_config(config))


def to_json_value(value: Any) -> Any:
    """Return a value as JSON, or a label for it that is the same in every process."""
    if getattr(value, "shape", None) == () and hasattr(value, "item"):
        value = value.item()
    if isinstance(value, Enum):
        value = value.value if isinstance(value, str | int | float) else value.name
    if value is None or type(value) in (bool, int, str) or (type(value) is float and isfinite(value)):
        return value
    if isinstance(value, os.PathLike):
        return os.fspath(value)
    if isinstance(value, list | tuple):
        return [to_json_value(item) for item in value]
    if isinstance(value, dict):
        return {str(key): to_json_value(item) for key, item in value.items()}
    label = str(getattr(value, "__name__", None) or " ".join(repr(value).split()))
    if len(label) <= MAX_LABEL_CHARS and " at 0x" not in label and "<" not in getattr(value, "__qualname__", ""):
        return label
    # The label may fit several options, and an extended search must not confuse them.
    digest = sha256(ADDRESS.sub("", repr(_list_contents(value))).encode()).hexdigest()
    return f"{ADDRESS.sub('', label)[:MAX_LABEL_CHARS]} {digest[:6]}"


def to_plain(value: Any) -> Any:
    """Convert arrays, tensors and the keys of dicts for JSON."""
    if isinstance(value, Mapping):
        return {str(to_plain(key)): to_plain(item) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return [*map(to_plain, value)]
    return value.tolist() if hasattr(type(value), "tolist") else value


def _list_contents(value: Any) -> Any:
    if isinstance(value, CodeType):
        return value.co_code, value.co_names, [*map(_list_contents, value.co_consts)]
    if isinstance(value, FunctionType):
        captured = [cell.cell_contents for cell in value.__closure__ or ()]
        return _list_contents(value.__code__), value.__defaults__, captured
    return value, getattr(value, "__dict__", None) if ADDRESS.search(repr(value)) else None


def _is_same(first: Any, second: Any) -> bool:
    if type(first) is not type(second):
        return False
    if isinstance(first, dict):
        return _is_same(list(first.items()), list(second.items()))
    if isinstance(first, list | tuple):
        return len(first) == len(second) and all(map(_is_same, first, second))
    return first is second or (not getattr(first, "ndim", 0) and bool(first == second))


def _is_range(value: Any) -> bool:
    is_declared = isinstance(value, Mapping) and bool(value) and value.keys() <= set(KINDS)
    return is_declared or isinstance(value, Float | Int | Choice) or _is_from_tune(value) or _is_grid(value)


def _is_grid(value: Any) -> bool:
    return isinstance(value, Mapping) and value.keys() == {"grid_search"}


def _has_range(value: Any) -> bool:
    return _is_range(value) or (isinstance(value, Mapping) and any(map(_has_range, value.values())))


def _is_from_tune(value: Any) -> bool:
    return type(value).__module__.startswith("ray.tune")


def _is_foreign_range(value: Any) -> bool:
    """Return True for another library's distribution, which must not pass as a constant."""
    return type(value).__module__.startswith(("optuna", "scipy.stats", "hyperopt", "skopt", "ConfigSpace"))


def _convert_tune_range(name: str, domain: Any) -> dict[str, Any]:
    match type(domain).__name__, str(domain.get_sampler()):
        case "Categorical", "Uniform" if not any(map(_has_range, domain.categories)):
            return {"choice": domain.categories}
        case "Float", "Uniform" | "LogUniform" as scale:
            return {"float" if scale == "Uniform" else "log": [domain.lower, domain.upper]}
        case "Integer", "Uniform" | "LogUniform" as scale:
            return {"int": [domain.lower, domain.upper - 1], "log": scale == "LogUniform"}
    raise BadInput(
        f"the space's parameter {name} has a Ray Tune distribution that Ripieno lacks. Use tune.uniform, loguniform, "
        "randint, lograndint or choice, or run the search with ripieno.tune.Tuner."
    )

"""A `param_space` as searchers see it, and Tune's grid and random search over it."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Mapping
from copy import copy, deepcopy
from math import prod
from typing import Any

import numpy as np
from ray.tune.search import Searcher
from ray.tune.search.sample import Categorical, Domain, Function
from ray.tune.search.variant_generator import assign_value, generate_variants, parse_spec_vars

from ripieno._shared.private_names import get_private
from ripieno._shared.warning_kinds import Warn

LONGEST_LIST = 1000  # a longer constant is data, which is not copied for each trial

Values = dict[tuple[Any, ...], Any]
"""The values that were chosen for a trial, by their paths in its configuration."""


class ParamSpace:
    """As in Tune, searchers get placeholders for Python objects and `sample_from` functions.

    Attributes:
        encoded: The space with placeholders.
        objects: The original of each placeholder.
    """

    def __init__(self, space: Mapping[str, Any]) -> None:
        self.objects: dict[str, Any] = {}
        self.encoded = self._encode(space)

    def replace_objects(self, given: ParamSpace) -> None:
        """Take the objects of an otherwise equal space."""
        if given.objects.keys() != self.objects.keys() or _describe(given.encoded) != _describe(self.encoded):
            Warn.AS_WRITTEN.issue(
                "param_space differs from the original one, with which the search continues", stacklevel=5
            )
        if given.objects.keys() == self.objects.keys():
            self.objects = given.objects

    def resolve(self, config: Mapping[str, Any], values: Values) -> list[tuple[dict[str, Any], Values]]:
        """Replace the placeholders in a configuration and its chosen values, and call its `sample_from` functions.

        Returns:
            One configuration with its values, or several if a function returns a grid.
        """
        has_functions = any(isinstance(item, Function) for item in self.objects.values())
        resolved = []
        for drawn, _ in generate_variants({"config": self._decode(config)}) if has_functions else [({}, None)]:
            spec = {"config": self._decode(config)}
            for path in sorted(drawn, key=len):
                assign_value(spec, path, deepcopy(drawn[path]))
            resolved.append((spec["config"], self._decode(values) | {path[1:]: v for path, v in drawn.items()}))
        return resolved

    def _encode(self, value: Any) -> Any:
        if isinstance(value, dict) and value.keys() == {"grid_search"}:
            return {"grid_search": [*map(self._encode, value["grid_search"])]}
        if isinstance(value, Categorical):
            value = copy(value)
            value.categories = [*map(self._encode, value.categories)]
            return value
        if isinstance(value, Function):
            value = Function(_pass_config(value))
        elif value is None or isinstance(value, int | float | str | np.generic | Domain):
            return value
        elif isinstance(value, dict) or (type(value) in (list, tuple) and not _is_data(value)):
            return _map_items(value, self._encode)
        placeholder = f"<{getattr(value, '__name__', type(value).__name__)} #{len(self.objects)}>"
        self.objects[placeholder] = value
        return placeholder

    def _decode(self, value: Any) -> Any:
        if isinstance(value, dict) or type(value) in (list, tuple):
            return _map_items(value, self._decode)
        return self.objects.get(value, value) if isinstance(value, str) else value


def _describe(value: Any) -> Any:
    if isinstance(value, dict) or type(value) in (list, tuple):
        return _map_items(value, _describe)
    return value.domain_str if isinstance(value, Domain) else value


def _pass_config(function: Any) -> Callable[[Any], Any]:
    return lambda spec: function.sample(config=spec.config)


def _is_data(items: Any) -> bool:
    return len(items) > LONGEST_LIST and not any(parse_spec_vars({"items": items})[1:])


def _map_items(container: Any, convert: Callable[[Any], Any]) -> Any:
    if not isinstance(container, dict):
        return type(container)(map(convert, container))
    converted = copy(container)
    for key, value in container.items():
        converted[key] = convert(value)
    return converted


class VariantSearcher(Searcher):  # type: ignore[misc]
    """The settings of a `BasicVariantGenerator` as a searcher. That class itself needs Tune's controller.

    Attributes:
        total: The number of trials, unless grids are nested in choices.
        values: The chosen values of the last suggestion.
    """

    def __init__(self, generator: Any, space: Mapping[str, Any], samples: int) -> None:
        super().__init__()
        self._space = space
        self._points = deque(get_private(generator, "_points_to_evaluate"))
        self._samples = max(0, samples - len(self._points))
        self._options = {
            "constant_grid_search": get_private(generator, "_constant_grid_search"),
            "random_state": get_private(generator, "_random_state._rng"),
        }
        self._variants: deque[Any] = deque()
        self.values: Values = {}
        given = sum(_count_grid(_fix_values(space, point)) for point in self._points)
        self.total = given + self._samples * _count_grid(space)

    def suggest(self, trial_id: str) -> Any:
        if not self._variants and (self._points or self._samples):
            self._samples -= not self._points
            point = self._points.popleft() if self._points else {}
            fixed = dict(parse_spec_vars({"config": point})[0])
            variants = generate_variants({"config": _fix_values(self._space, point)}, **self._options)
            self._variants.extend((fixed | values, spec["config"]) for values, spec in variants)
        if not self._variants:
            return Searcher.FINISHED
        values, config = self._variants.popleft()
        is_whole = ("config",) in values  # a grid of whole configurations
        self.values = dict(parse_spec_vars(config)[0]) if is_whole else {path[1:]: v for path, v in values.items()}
        return config

    def allow_more(self, trials: int) -> None:
        """Be able to suggest this many further trials, as with a larger `num_samples`."""
        self._samples = max(self._samples, trials)

    def on_trial_complete(self, trial_id: str, result: Any = None, error: bool = False) -> None:
        return


def _count_grid(space: Mapping[str, Any]) -> int:
    return prod(len(grid.categories) for _, grid in parse_spec_vars({"config": space})[2])


def _fix_values(space: Mapping[str, Any], point: Mapping[str, Any]) -> Mapping[str, Any]:
    def fix(range_: Any, value: Any) -> Any:
        is_nested = isinstance(range_, dict) and isinstance(value, dict) and "grid_search" not in range_
        return _fix_values(range_, value) if is_nested else value

    return {**space, **{key: fix(space.get(key), value) for key, value in point.items()}} if point else space

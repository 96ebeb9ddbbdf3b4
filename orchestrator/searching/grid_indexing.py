"""Indexed access to a grid over a search space, without enumerating it."""

from __future__ import annotations

from collections.abc import Sequence
from math import prod

from ripieno.orchestrator.core.event_and_action_types import Json
from ripieno.orchestrator.searching.search_space import Choice, Domain, Int, Parameter


def count_combinations(parameters: Sequence[Parameter], values: int) -> int:
    """Count the grid points, with `values` points per range and every option of each choice."""
    return prod(sum(_count_per_value(parameter.domain, values)) for parameter in parameters)


def get_combination(parameters: Sequence[Parameter], number: int, values: int) -> dict[str, Json]:
    """Return the grid point with index `number`, from 0 to `count_combinations` - 1."""
    config: dict[str, Json] = {}
    _fill(parameters, number, values, config)
    return config


def _count_per_value(domain: Domain, values: int) -> Sequence[int]:
    """Count, for each value, the combinations of its conditional parameters."""
    if isinstance(domain, Choice):
        return [count_combinations(option.then, values) for option in domain.options]
    return [1] * len(_list_values(domain, values))


def _list_values(domain: Domain, values: int) -> Sequence[Json]:
    if isinstance(domain, Choice):
        return [option.value for option in domain.options]
    if domain.low == domain.high:
        return [domain.low]
    if isinstance(domain, Int) and domain.high - domain.low < values:
        return range(domain.low, domain.high + 1)
    return list(dict.fromkeys(domain.at(number / (values - 1) if values > 1 else 0.5) for number in range(values)))


def _fill(parameters: Sequence[Parameter], number: int, values: int, config: dict[str, Json]) -> None:
    """Write the grid point with index `number` into `config`."""
    for parameter in parameters:
        sizes = _count_per_value(parameter.domain, values)
        number, below = divmod(number, sum(sizes))
        for value, (place, size) in zip(_list_values(parameter.domain, values), enumerate(sizes), strict=True):
            if below < size:
                config[parameter.name] = value
                if isinstance(parameter.domain, Choice):
                    _fill(parameter.domain.options[place].then, below, values, config)
                break
            below -= size

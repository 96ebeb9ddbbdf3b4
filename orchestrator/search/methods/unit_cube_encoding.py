"""Mapping between configurations and the unit cube, with one coordinate per parameter, conditional ones included."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from ripieno.orchestrator.engine.core.messages import Json
from ripieno.orchestrator.engine.spaces.search_space import Choice, Config, Option, Parameter

MIDDLE = 0.5


def count_dimensions(parameters: Sequence[Parameter]) -> int:
    """Count the coordinates. Each always belongs to the same parameter, whichever options are chosen."""
    return sum(1 + sum(count_dimensions(option.then) for option in _get_options(parameter)) for parameter in parameters)


def decode_point(parameters: Sequence[Parameter], point: Sequence[float]) -> dict[str, Json]:
    """Convert a point to a configuration, ignoring the coordinates of inactive parameters."""
    config: dict[str, Json] = {}
    _fill(parameters, iter(point), config)
    return config


def encode_config(parameters: Sequence[Parameter], config: Config) -> list[float]:
    """Convert a configuration to a point, with 0.5 for inactive parameters."""
    return list(_encode(parameters, config))


def _get_options(parameter: Parameter) -> Sequence[Option]:
    return parameter.domain.options if isinstance(parameter.domain, Choice) else ()


def _fill(parameters: Sequence[Parameter], point: Iterator[float], config: dict[str, Json]) -> None:
    for parameter in parameters:
        value = parameter.domain.at(next(point))
        config[parameter.name] = value
        for option in _get_options(parameter):
            _fill(option.then, point, config if option.is_(value) else {})


def _encode(parameters: Sequence[Parameter], config: Config) -> Iterator[float]:
    """Yield the coordinates. An empty `config` marks all these parameters as inactive."""
    for parameter in parameters:
        value = config.get(parameter.name)
        yield parameter.domain.place(value) if config else MIDDLE
        for option in _get_options(parameter):
            yield from _encode(option.then, config if config and option.is_(value) else {})

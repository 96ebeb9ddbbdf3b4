"""Search spaces: parameters, their ranges and their conditions.

A parameter name is a dotted path into a trial's settings, such as `model.width`, `optimizer.lr` or `batch_size`, so one
space covers architecture and training hyperparameters. A configuration maps the active names to values.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from math import exp, floor, inf, log, prod
from random import Random
from typing import Any, TypeAlias

from ripieno.orchestrator.engine.core.messages import Json
from ripieno.orchestrator.engine.spaces.search_space_constraints import satisfies

Config: TypeAlias = Mapping[str, Json]
"""Values of the active parameters by name, in declaration order."""


def _locate(value: float, low: float, high: float) -> float:
    """Return the position of `value` between `low` and `high`, which may be equal after rounding."""
    return 0.5 if low == high else (value - low) / (high - low)


@dataclass(frozen=True, slots=True)
class Float:
    """A real-valued range.

    Args:
        low: Lower bound, inclusive.
        high: Upper bound, inclusive.
        log: Sample uniformly on a log scale. Requires low > 0.
    """

    low: float
    high: float
    log: bool = False

    def at(self, place: float) -> float:
        """Map a position in [0, 1] to a value, so that 0 gives `low` and 1 gives `high`.

        Args:
            place: The position, from 0 to 1.

        Returns:
            The value.
        """
        if place <= 0 or place >= 1:
            return self.low if place <= 0 else self.high
        if self.log:
            value = exp(log(self.low) + place * (log(self.high) - log(self.low)))
        else:
            value = self.low + place * (self.high - self.low)
        return min(max(value, self.low), self.high)

    def place(self, value: Any) -> float:
        """Map a value to its position; the inverse of `at`, up to rounding.

        Args:
            value: A number in the range.

        Returns:
            The position, from 0 to 1.
        """
        scale = log if self.log else float
        return _locate(scale(value), scale(self.low), scale(self.high))

    def __contains__(self, value: object) -> bool:
        return isinstance(value, int | float) and not isinstance(value, bool) and self.low <= value <= self.high


@dataclass(frozen=True, slots=True)
class Int:
    """An integer range.

    Args:
        low: Lower bound, inclusive.
        high: Upper bound, inclusive.
        log: Sample uniformly on a log scale. Requires low >= 1.
    """

    low: int
    high: int
    log: bool = False

    def at(self, place: float) -> int:
        """Map a position in [0, 1] to a value. All values get equal intervals, on a log scale if `log` is set.

        Args:
            place: The position, from 0 to 1.

        Returns:
            The value.
        """
        if self.log:
            ends = log(self.low - 0.5), log(self.high + 0.5)
            value = round(exp(ends[0] + place * (ends[1] - ends[0])))
        else:
            value = self.low + floor(place * (self.high - self.low + 1))
        return min(max(value, self.low), self.high)

    def place(self, value: Any) -> float:
        """Map a value to its position.

        Args:
            value: An integer in the range.

        Returns:
            The middle of the interval of [0, 1] that `at` maps to the value.
        """
        if self.log:
            return _locate(log(value), log(self.low - 0.5), log(self.high + 0.5))
        return float((value - self.low + 0.5) / (self.high - self.low + 1))

    def __contains__(self, value: object) -> bool:
        return isinstance(value, int) and not isinstance(value, bool) and self.low <= value <= self.high


@dataclass(frozen=True, slots=True)
class Option:
    """One option of a `Choice`.

    Args:
        value: Any JSON value.
        then: Conditional parameters, active only if this option is chosen.
    """

    value: Json
    then: tuple[Parameter, ...] = ()

    def is_(self, value: object) -> bool:
        """Compare a value with this option's.

        Args:
            value: Any value.

        Returns:
            True if the values are equal and have the same type, so `True` does not match `1`.
        """
        return type(self.value) is type(value) and self.value == value


@dataclass(frozen=True, slots=True)
class Choice:
    """A categorical parameter.

    Args:
        options: One or more distinct options. A plain value, as in `Choice([16, 32])`, becomes an `Option`.
    """

    options: tuple[Option, ...]

    def __post_init__(self) -> None:
        given: Iterable[Any] = self.options
        options = tuple(option if isinstance(option, Option) else Option(option) for option in given)
        object.__setattr__(self, "options", options)

    @classmethod
    def of(cls, *values: Json) -> Choice:
        """Create a choice without conditional parameters.

        Args:
            values: One or more distinct JSON values.

        Returns:
            The choice.
        """
        return cls(tuple(Option(value) for value in values))

    def at(self, place: float) -> Json:
        """Map a position in [0, 1] to an option. All options get equal intervals.

        Args:
            place: The position, from 0 to 1.

        Returns:
            The option's value.
        """
        return self.options[min(floor(place * len(self.options)), len(self.options) - 1)].value

    def place(self, value: object) -> float:
        """Map a value to its position.

        Args:
            value: An option's value.

        Returns:
            The middle of the interval of [0, 1] that `at` maps to the value.

        Raises:
            ValueError: `value` is not an option.
        """
        return (self.index(value) + 0.5) / len(self.options)

    def index(self, value: object) -> int:
        """Find the option that has a value.

        Args:
            value: An option's value.

        Returns:
            Its index in `options`.

        Raises:
            ValueError: `value` is not an option.
        """
        for number, option in enumerate(self.options):
            if option.is_(value):
                return number
        raise ValueError(f"{value!r} is not one of the options")

    def __contains__(self, value: object) -> bool:
        return any(option.is_(value) for option in self.options)


Domain: TypeAlias = Float | Int | Choice
"""The values that a parameter can take."""


@dataclass(frozen=True, slots=True)
class Parameter:
    """A hyperparameter of a search space.

    Attributes:
        name: Its name, such as "optimizer.lr".
        domain: Its range or choices.
    """

    name: str
    domain: Domain


@dataclass(frozen=True, slots=True)
class Space:
    """A search space, as `search.space` declares it. `config in space` tests whether a configuration is valid.

    Attributes:
        parameters: In declaration order. A name may repeat under different options of one choice.
        constraints: Expressions that a configuration must satisfy. Samples may violate them.
    """

    parameters: tuple[Parameter, ...]
    constraints: tuple[str, ...] = ()

    def sample(self, random: Random) -> Config:
        """Sample each parameter independently and uniformly.

        Args:
            random: The random generator to use.

        Returns:
            A configuration. It may violate the constraints.
        """
        return self.complete({}, random)

    def complete(self, config: Config, random: Random) -> Config:
        """Keep the active, in-range values of `config` and sample the other active parameters.

        Args:
            config: Values for some parameters.
            random: The random generator to use.

        Returns:
            A configuration. It may violate the constraints.
        """
        filled: dict[str, Json] = {}
        _fill(self.parameters, config, random, filled)
        return filled

    def allows(self, config: Config) -> bool:
        """Check a configuration against the constraints.

        Args:
            config: The configuration.

        Returns:
            True if it satisfies all of them.
        """
        return all(satisfies(text, config) for text in self.constraints)

    @property
    def size(self) -> float:
        """Number of distinct configurations; inf if there is a real-valued range."""
        return _count_configs(self.parameters)

    def active(self, config: Config) -> Iterator[Parameter]:
        """List the parameters that apply to a configuration.

        Args:
            config: The configuration.

        Returns:
            The unconditional parameters, and the conditional ones of the options that it chose.
        """
        yield from _iterate_active(self.parameters, config)

    def __contains__(self, config: object) -> bool:
        """Return True if `config` has exactly its active parameters, all in range, and is feasible."""
        if not isinstance(config, Mapping):
            return False
        try:
            active = {parameter.name: parameter.domain for parameter in self.active(config)}
        except KeyError, ValueError:
            return False
        return (
            active.keys() == config.keys()
            and all(config[name] in domain for name, domain in active.items())
            and self.allows(config)
        )


def _count_configs(parameters: Sequence[Parameter]) -> float:
    return prod((_count_values(parameter.domain) for parameter in parameters), start=1.0)


def _count_values(domain: Domain) -> float:
    """Count a domain's values, including the combinations of its conditional parameters."""
    if isinstance(domain, Choice):
        return sum(_count_configs(option.then) for option in domain.options)
    if domain.low == domain.high:
        return 1
    return inf if isinstance(domain, Float) else domain.high - domain.low + 1


def _fill(parameters: Sequence[Parameter], partial: Config, random: Random, config: dict[str, Json]) -> None:
    for parameter in parameters:
        name, domain = parameter.name, parameter.domain
        config[name] = partial[name] if name in partial and partial[name] in domain else domain.at(random.random())
        if isinstance(domain, Choice):
            _fill(domain.options[domain.index(config[name])].then, partial, random, config)


def _iterate_active(parameters: Sequence[Parameter], config: Config) -> Iterator[Parameter]:
    for parameter in parameters:
        yield parameter
        if isinstance(parameter.domain, Choice):
            chosen = parameter.domain.options[parameter.domain.index(config[parameter.name])]
            yield from _iterate_active(chosen.then, config)

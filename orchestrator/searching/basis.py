"""A space as categorical decisions only: a few spaced values stand for each range."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from math import ceil, log10

from orchestrator.core.records import Json
from orchestrator.searching.space import Choice, Config, Domain, Parameter, Space

FEWEST, A_DECADE = 5, 2  # values of a range


@dataclass(frozen=True, slots=True)
class Category:
    """One decision among `options`, at least one.

    parent, under: it exists only if decision number `parent` takes its option number `under`; None: always.
    """

    name: str
    options: tuple[Json, ...]
    parent: int | None = None
    under: int = 0


def basis(space: Space, n: int | None) -> tuple[Category, ...]:
    """The decisions of a space, parents before those that hang on them.

    n >= 1: values of a range, evenly spaced from end to end, in the logarithm where the range is one; for n = 1 the
    middle. An integer range has no value twice, so it may have fewer. None: FEWEST, and in the logarithm
    A_DECADE at least: between learning rates that are further apart, all good ones may lie.
    """
    categories: list[Category] = []
    _add(space.parameters, None, 0, n, categories)
    return tuple(categories)


def active(categories: Sequence[Category], picks: Sequence[int]) -> tuple[bool, ...]:
    """Which decisions exist when decision d takes option picks[d]; picks of those that do not are not looked at."""
    exist: list[bool] = []
    for category in categories:
        parent = category.parent
        exist.append(parent is None or (exist[parent] and picks[parent] == category.under))
    return tuple(exist)


def config_of(categories: Sequence[Category], picks: Sequence[int]) -> Config:
    """The configuration of those picks, without what does not exist under them."""
    exist = active(categories, picks)
    return {
        category.name: category.options[pick]
        for category, pick, exists in zip(categories, picks, exist, strict=True)
        if exists
    }


def covering(categories: Sequence[Category], elsewhere: Sequence[int] = ()) -> Iterator[tuple[int, Config]]:
    """Each decision with each of its options once, and a configuration that has it, with these picks, or the first
    options, elsewhere."""
    for number, category in enumerate(categories):
        for option in range(len(category.options)):
            picks = list(elsewhere) or [0] * len(categories)
            picks[number], below = option, category
            while below.parent is not None:
                picks[below.parent] = below.under
                below = categories[below.parent]
            yield number, config_of(categories, picks)


def _add(
    parameters: Sequence[Parameter], parent: int | None, under: int, n: int | None, categories: list[Category]
) -> None:
    for parameter in parameters:
        number = len(categories)
        categories.append(Category(parameter.name, tuple(_options(parameter.domain, n)), parent, under))
        if isinstance(parameter.domain, Choice):
            for option, further in enumerate(parameter.domain.options):
                _add(further.then, number, option, n, categories)


def _options(domain: Domain, n: int | None) -> Iterator[Json]:
    if isinstance(domain, Choice):
        yield from (option.value for option in domain.options)
        return
    if n is None:
        decades = log10(domain.high) - log10(domain.low) if domain.log else 0.0
        n = max(FEWEST, 1 + ceil(round(A_DECADE * decades, 9)))
    places = (number / (n - 1) for number in range(n)) if n > 1 else (0.5,)
    yield from dict.fromkeys(domain.at(place) for place in places)

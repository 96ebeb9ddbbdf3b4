"""The interface of a benchmark suite, whose training results are looked up instead of computed."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Protocol, TypeAlias

Ranges: TypeAlias = Sequence[Mapping[str, Any]]
"""Each {"name", "type", "lower", "upper", "log"}, of the types uniform_int and uniform_float, or {"name", "type":
"categorical", "choices"}."""


class Suite(Protocol):
    """A suite. `epochs` is the length of a full training; searches are scored after each of `budgets` trainings."""

    @property
    def epochs(self) -> int: ...

    @property
    def budgets(self) -> Sequence[int]: ...

    @property
    def tasks(self) -> Sequence[str]: ...

    def ranges(self, task: str) -> Ranges: ...

    def curve(self, task: str, config: Mapping[str, Any], seed: int) -> Iterator[float]:
        """Yield the accuracy in percent that a search observes after 1, 2, … epochs."""

    def true_accuracy(self, task: str, config: Mapping[str, Any]) -> float:
        """Return the expected accuracy after all epochs, without seed noise."""

    def best(self, task: str) -> float:
        """Return the best known `true_accuracy`."""

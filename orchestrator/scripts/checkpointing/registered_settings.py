"""The numbers in registered dicts that a load must not overwrite: edited settings, and readings of a clock."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, MutableMapping
from typing import Any

from ripieno.orchestrator.scripts.clock_readings import Clocks, move_readings

MAX_ENTRIES = 1024
MAX_DEPTH = 4

Numbers = dict[tuple[Any, ...], Any]
"""By the number of a registered dict, and the keys that lead from it to the number."""


class RegisteredSettings:
    """A setting is a number that still has the value with which its dict was registered."""

    def __init__(self) -> None:
        self._dicts: list[Any] = []
        self._initial: Numbers = {}

    def note(self, objects: Iterable[Any]) -> None:
        """Call it as soon as the script has registered these."""
        for item in objects:
            if isinstance(item, MutableMapping) and not any(item is other for other in self._dicts):
                self._initial |= {path: holder[path[-1]] for path, holder in _list_numbers(item, (len(self._dicts),))}
                self._dicts.append(item)

    def list_unchanged(self) -> Numbers:
        return {path: value for path, value in self.read().items() if self._initial.get(path) == value}

    def read(self) -> Numbers:
        return {path: holder[path[-1]] for path, holder in self._list_all()}

    def repair(self, unchanged: Numbers, own: Numbers, then: Clocks) -> None:
        """Correct the dicts after a load.

        Args:
            unchanged: The result of `list_unchanged` at the save.
            own: The result of `read` before the load.
        """
        for path, holder in self._list_all():
            saved = holder[path[-1]]
            if path in unchanged and not then.is_wall(saved):
                holder[path[-1]] = self._initial.get(path, saved)
            else:
                holder[path[-1]] = move_readings(saved, own.get(path), then)

    def _list_all(self) -> list[tuple[tuple[Any, ...], Any]]:
        return [pair for number, item in enumerate(self._dicts) for pair in _list_numbers(item, (number,))]


def _list_numbers(holder: Mapping[Any, Any], path: tuple[Any, ...]) -> Iterator[tuple[tuple[Any, ...], Any]]:
    for key, value in holder.items() if len(holder) <= MAX_ENTRIES else ():
        if type(key) is str and type(value) in (bool, int, float):
            yield (*path, key), holder
        elif type(key) is str and type(value) is dict and len(path) < MAX_DEPTH:
            yield from _list_numbers(value, (*path, key))

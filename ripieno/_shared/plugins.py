"""Discovery of plug-ins: entry points in the groups `ripieno.KIND`, named as specs refer to them."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from functools import cache, cached_property
from importlib.metadata import entry_points
from pkgutil import resolve_name
from typing import Any, NamedTuple, cast

from ripieno._shared.warning_kinds import Warn

KINDS = ("quorums", "searchers", "policies", "rules", "merge_methods", "codecs", "compression_methods")


class Plugin(NamedTuple):
    """An installed plug-in.

    Attributes:
        kind: One of `KINDS`.
        name: The name that specs use.
        package: Name and version of the distribution.
        value: The loaded object, or None if the import failed.
        problem: The import error, or "".
    """

    kind: str
    name: str
    package: str
    value: Any
    problem: str = ""


@cache
def plugins(kind: str) -> tuple[Plugin, ...]:
    """Import and return the plug-ins of one of `KINDS`. Cost: 30 ms for the first kind."""
    found = []
    for point in entry_points(group=f"ripieno.{kind}"):
        package = f"{point.dist.name} {point.dist.version}" if point.dist else "?"
        try:
            found.append(Plugin(kind, point.name, package, point.load()))
        except Exception as error:  # third-party code may raise anything
            problem = f"{type(error).__name__}: {error}"
            Warn.RECOVERED.issue(f"skipping the plug-in {point.name!r} of {package}: {problem}", stacklevel=2)
            found.append(Plugin(kind, point.name, package, None, problem))
    return tuple(found)


class Registry[T](Mapping[str, T]):
    """Built-in components and plug-ins of one kind, by name. Built-ins take precedence.

    Plug-ins are imported on first access, so that they can import the module that defines the registry. They take
    precedence over `replaceable` built-ins, whose names were free in an earlier release. A built-in may
    be given as `module:Name`, and is then imported on access too.
    """

    def __init__(self, kind: str, built_in: Mapping[str, T | str], replaceable: Mapping[str, T] | None = None) -> None:
        self._kind, self._built_in, self._replaceable = kind, built_in, replaceable or {}

    @cached_property
    def _all(self) -> Mapping[str, T | str]:
        installed = {plugin.name: plugin.value for plugin in plugins(self._kind) if not plugin.problem}
        return {**self._replaceable, **installed, **self._built_in}

    def __getitem__(self, name: str) -> T:
        found = self._built_in[name] if name in self._built_in else self._all[name]
        return resolve_name(found) if name in self._built_in and isinstance(found, str) else cast(T, found)

    def __iter__(self) -> Iterator[str]:
        return iter([*self._built_in, *(name for name in self._all if name not in self._built_in)])

    def __len__(self) -> int:
        return len(self._all)

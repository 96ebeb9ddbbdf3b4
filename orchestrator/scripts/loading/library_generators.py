"""The random generators that installed libraries keep for themselves, in their modules, classes and objects."""

from __future__ import annotations

import gc
import random
import re
import sys
import threading
from collections import deque
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from contextvars import ContextVar
from functools import cache
from importlib import import_module
from pathlib import Path
from types import BuiltinMethodType, FunctionType, MethodType, ModuleType
from typing import Any, TypeAlias

import numpy as np
import torch
from torch.utils.data import DataLoader

from ripieno.orchestrator.scripts.known_classes import is_users, list_slots, may_keep_generators
from ripieno.orchestrator.scripts.loading.data_order import GENERATORS

Place: TypeAlias = tuple[str, ...]
"""A module's name, and the parts that lead from it to a generator, such as `("augment", ".Jitter", ".rng")`."""

MAX_DEPTH = 8
MAX_ITEMS = 1024  # a longer container holds data
SCALARS = (str, bytes, int, float, complex, bool, type(None))
LEAVES = (*SCALARS, ModuleType, torch.Tensor, np.ndarray, np.generic, DataLoader, random.SystemRandom)
CREATION = re.compile(rb"Random\b|RandomState|default_rng|check_random_state|Generator\(")

_searched: dict[str, bool] = {}  # the modules that a search has seen, and whether they count
_watched: set[str] = set()  # the packages that every search covers


class LibraryGenerators:
    """Those of this process, as they are before the first batch. A resumed script has the same at this point."""

    def __init__(self) -> None:
        self._modules = set(sys.modules)
        self._places = set(_search())

    def list_present(self) -> dict[Place, Any]:
        """Return the generators that the searches have found. A library may have replaced one since."""
        return {place: found for place in sorted(self._places) if (found := find_generator(place)) is not None}

    def list_new(self) -> list[Place]:
        """Return the places of the generators that have appeared since."""
        known = set(map(id, self.list_present().values()))
        return [place for place, generator in _search().items() if id(generator) not in known]

    def search_again(self, is_ignored: Callable[[str], bool]) -> str:
        """Add those of newly imported modules. Return the name of one that another module has created since, or ""."""
        new = [place for place in self.list_new() if not is_ignored("".join(place))]
        self._places.update(place for place in new if place[0] not in self._modules)
        return next(("".join(place) for place in new if place[0] in self._modules), "")

    def add(self, places: Iterable[Place]) -> str:
        """Add the places of an earlier process, whose modules are imported. Return the name of an empty one, or ""."""
        for place in places:
            with suppress(ImportError):
                import_module(place[0])
            if find_generator(place) is None:
                return "".join(place)
            self._places.add(place)
        return ""


def find_generator(place: Place) -> Any:
    """Return the generator at a place, or None."""
    value: Any = sys.modules.get(place[0])
    for name in place[1:]:
        value = _list_parts(value).get(name)
    return value if issubclass(type(value), GENERATORS) else None


def _search() -> dict[Place, Any]:
    """Return each generator once, except the global ones.

    Cost: 0.5 s for the imports of a large framework. Later calls skip the packages that neither had nor create any.
    """
    new = [name for name in list(sys.modules) if name not in _searched]
    _searched.update({name: may_keep_generators(name) for name in new})
    _watched.update(name.partition(".")[0] for name in new if _searched[name] and _creates_generators(name))
    watched = (name for name in _searched if name.partition(".")[0] in _watched)
    names = sorted(name for name in {*new, *watched} if _searched[name])
    pending = deque[tuple[Place, Any]](((name,), sys.modules.get(name)) for name in names)
    shared = (random.random.__self__, np.random.rand.__self__, torch.default_generator)  # type: ignore[attr-defined]
    seen = {id(item): item for item in shared}  # kept alive, so that no ID is used twice
    found = {}
    while pending:
        place, value = pending.popleft()
        if issubclass(type(value), GENERATORS):
            found[place] = value
        elif len(place) <= MAX_DEPTH:
            for name, part in _list_parts(value).items():
                if id(part) not in seen and _is_searched(part):
                    seen[id(part)] = part
                    pending.append(((*place, name), part))
    _watched.update(place[0].partition(".")[0] for place in found)
    return found


def _creates_generators(module: str) -> bool:
    file = _list_parts(sys.modules.get(module)).get(".__file__")
    with suppress(OSError):
        return isinstance(file, str) and file.endswith(".py") and bool(CREATION.search(Path(file).read_bytes()))
    return False


def _is_searched(value: Any) -> bool:
    kind: type = type(value)  # `isinstance` would run the code of a proxy
    try:
        if kind is FunctionType or issubclass(type(value), type):
            return may_keep_generators(str(value.__module__))
        return _is_searched_class(kind)
    except Exception:  # a metaclass may refuse anything, even a hash
        return False


@cache
def _is_searched_class(kind: type) -> bool:
    """Any library may keep a generator in a container of Python or PyTorch. The script's objects are audited."""
    module = str(getattr(kind, "__module__", ""))
    if issubclass(kind, LEAVES) or (is_users(module) and not issubclass(kind, GENERATORS)):
        return False
    holders = ("builtins", "collections", "functools", "itertools", "types", "argparse", "_thread", "_contextvars")
    is_known = issubclass(kind, (*GENERATORS, torch.nn.Module)) or module in holders
    return (is_known or may_keep_generators(module)) and kind.__name__ not in ("frame", "traceback", "code")


def _list_parts(value: Any) -> Mapping[str, Any]:
    kind: type = type(value)
    if issubclass(kind, dict):
        items = list(dict.items(value)) if dict.__len__(value) <= MAX_ITEMS else []
        return {f"[{_name_key(key, number)}]": item for number, (key, item) in enumerate(items)}
    if base := next((base for base in (list, tuple, deque) if issubclass(kind, base)), None):
        held = list(base.__iter__(value)) if base.__len__(value) <= MAX_ITEMS else []
        return {f"[{number}]": item for number, item in enumerate(held)}
    if kind in (MethodType, BuiltinMethodType):
        return {".__self__": value.__self__}
    if kind is ContextVar:
        return {".get()": value.get(None)}
    parts = {f".{name}": item for name, item in _read_attributes(value) if name != "__builtins__"}
    if kind is FunctionType:
        defaults = {".__defaults__": value.__defaults__, ".__kwdefaults__": value.__kwdefaults__}
        return parts | defaults | {".__closure__": value.__closure__}
    if kind.__module__ in ("builtins", "functools", "itertools") and not issubclass(kind, type | ModuleType):
        held = [item for item in gc.get_referents(value)[:MAX_ITEMS] if not _is_namespace(item)]  # as of a cell
        return parts | {f".<part {number}>": item for number, item in enumerate(held)}
    return parts


def _read_attributes(value: Any) -> list[tuple[str, Any]]:
    kind: type = type(value)
    if issubclass(type(value), type):
        return list(type.__dict__["__dict__"].__get__(value).items())
    attributes = []
    with suppress(Exception):  # a proxy may raise anything
        read = threading.local.__getattribute__ if issubclass(kind, threading.local) else object.__getattribute__
        attributes += read(value, "__dict__").items()
    for name, slot in list_slots(kind):
        with suppress(AttributeError):
            attributes.append((name, slot.__get__(value)))
    return attributes


def _is_namespace(value: Any) -> bool:
    return type(value) is dict and "__name__" in value and "__doc__" in value


def _name_key(key: Any, number: int) -> str:
    return repr(key) if type(key) in SCALARS else f"<key {number}>"

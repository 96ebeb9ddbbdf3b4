"""The values outside an objective that its trials may change, such as global variables."""

from __future__ import annotations

import dis
import re
import sys
import sysconfig
from argparse import Namespace
from collections import Counter, deque
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from functools import cache, partial
from inspect import getattr_static
from itertools import count, islice, pairwise
from math import inf
from numbers import Integral, Number
from operator import setitem
from pathlib import Path
from types import CellType, CodeType, FunctionType, MemberDescriptorType, MethodType, ModuleType, SimpleNamespace
from typing import Any, NamedTuple, TypeAlias

from ripieno.orchestrator.runtime.user_code.import_path import INSTALLED

MAX_VALUES = 2000
"""The number of watched values. Those nearest to the objective come first."""

MAX_ITEMS, MAX_ELEMENTS = 32, 4096
"""The watched items of a container, and the watched elements of an array."""

MAX_WEIGHTS = 100_000_000
"""The weights of a watched model. A larger one is usually a base that trials share, and too slow to save after each."""

_ABSENT = object()
_CACHE_NAME = re.compile("cache|memo(?!ry)", re.IGNORECASE)
_ADDRESS = re.compile(" at 0x[0-9a-f]+")
_TESTS = ("POP_JUMP", "JUMP_IF", "TO_BOOL", "CONTAINS_OP", "UNARY_NOT")
_WRAPPED = ("func", "__wrapped__")

Key: TypeAlias = tuple[str, int]
"""A value's path, and the number of earlier values with that path. It is the same in every process."""


class _Watched(NamedTuple):
    """A value as it was before the first trial. `name` is the last identifier in its `path`."""

    path: str
    name: str
    read: Callable[[], Any]
    write: Callable[[Any], None]
    value: Any
    summary: Any

    @property
    def is_best(self) -> bool:
        """True if its name or its first value shows that it tracks a best score."""
        return "best" in self.path.lower() or (isinstance(self.value, float) and abs(self.value) == inf)


class ObjectiveState:
    """The variables, attributes and items that an objective's own code can reach. Libraries' objects are not entered.

    Cost: independent of the size of the data, none of which is copied.

    Attributes:
        definitions: The user's functions and classes among them, by name. A pickle must not copy these.
    """

    def __init__(self, objective: Callable[..., Any]) -> None:
        self.definitions: dict[tuple[str, str], Any] = {}
        self._watched: dict[Key, _Watched] = {}
        self._paths: Counter[str] = Counter()
        self._names: set[str] = set()  # the identifiers in the code
        self._assigned: set[str] = set()  # the attributes that it sets
        self._rebound: set[str] = set()  # the variables of a module or closure that it sets
        self._compared: set[str] = set()  # as in `if loss < lowest`
        self._tested: set[str] = set()  # as in `if data is None` and `if key not in loaded`
        self._owners: list[tuple[str, Any, set[str]]] = []  # objects, with their watched attributes
        self._queue: deque[tuple[str, str, Any]] = deque([("", "", objective)])
        self._package = _find_package(objective)
        entered: dict[int, Any] = {}
        while self._queue:
            path, name, value = self._queue.popleft()
            if id(value) not in entered:
                entered[id(value)] = value
                with suppress(Exception):  # the user's objects may raise anything
                    self._enter(path, name, value)
            if not self._queue:
                self._watch_attributes()

    def list_changes(self, config: Mapping[str, Any], *, only_bests: bool = False) -> list[str]:
        """Return the paths of the changed values, apart from caches and copies of the trial's hyperparameters.

        Args:
            only_bests: Return only values that track a best score, or that hold scores which the code compares.
        """
        changed = []
        for watched in self._watched.values():
            with suppress(Exception):
                if self._has_changed(watched, config) and (not only_bests or self._tracks_best(watched)):
                    changed.append(watched.path)
        return [*dict.fromkeys(changed)]

    def list_assigned_bests(self) -> list[str]:
        """Return the paths of the best scores that the code sets. No trial needs to have run."""
        assigned = self._assigned | self._rebound
        numbers = (watched for watched in self._watched.values() if isinstance(watched.value, Number))
        return [watched.path for watched in numbers if watched.is_best and watched.name in assigned]

    def read_differences(self, config: Mapping[str, Any]) -> dict[Key, tuple[Any, bool]]:
        """Return the values that differ from their first ones, apart from caches, and whether each did so in place."""
        values = {}
        for key, watched in self._watched.items():
            with suppress(Exception):
                new = watched.read()
                differs = new is not watched.value or _summarize(new) != watched.summary
                may_be_cache = watched.name in self._tested and not self._has_changed(watched, config)
                if differs and new is not _ABSENT and not may_be_cache:
                    values[key] = new, new is watched.value
        return values

    def write(self, values: Mapping[Key, tuple[Any, bool]]) -> None:
        """Set the values that `read_differences` has returned in another process."""
        for key, (value, in_place) in values.items():
            watched = self._watched[key]
            if not (in_place and _fill(watched.value, value)):
                watched.write(value)

    def _tracks_best(self, watched: _Watched) -> bool:
        new = watched.read()
        newest = new[-1:] if isinstance(new, list) and len(new) > MAX_ITEMS else new
        return watched.is_best or (watched.name in self._compared and _holds_score(newest))

    def _has_changed(self, watched: _Watched, config: Mapping[str, Any]) -> bool:
        old, new = watched.value, watched.read()
        if new is old and _summarize(new) == watched.summary:
            return False
        is_best = watched.is_best
        if _is_hyperparameter(new, config) and not is_best:
            return False
        may_be_cache = watched.name in self._tested and not is_best
        if new is old and isinstance(new, dict) and len(new) > watched.summary:
            newest = islice(reversed(new.values()), min(MAX_ITEMS, len(new) - watched.summary))
            added = [item for item in newest if is_best or not _is_hyperparameter(item, config)]
            return any(not may_be_cache or isinstance(item, Number) or _holds_score(item) for item in added)
        if old is _ABSENT:
            return is_best or isinstance(new, Number)
        if old is None or old is False:
            return not may_be_cache or _holds_score(new)
        if _is_scalar(old):
            return not _is_scalar(new) or bool(new != old)
        return is_best or _summarize(new) != watched.summary or (_holds_score(new) and bool(new != old))

    def _watch(
        self, path: str, name: str, read: Callable[[], Any], write: Callable[[Any], None], *, is_item: bool = False
    ) -> None:
        limit = MAX_VALUES // 2 if is_item else MAX_VALUES  # data must leave room for variables
        if len(self._watched) < limit and not _CACHE_NAME.search(name):
            with suppress(Exception):
                value = read()
                self._watched[path, self._paths[path]] = _Watched(path, name, read, write, value, _summarize(value))
                self._paths[path] += 1
                self._queue.append((path, name, value))

    def _follow(self, *values: Any) -> None:
        self._queue.extend(("", "", value) for value in values)

    def _enter(self, path: str, name: str, value: Any) -> None:
        kind = type(value)
        if kind is FunctionType:
            self._enter_function(value)
        elif kind is MethodType:
            self._follow(value.__func__, value.__self__)
        elif kind is property:
            self._follow(value.fget, value.fset)
        elif kind in (staticmethod, classmethod):
            self._follow(value.__func__)
        elif kind is partial:
            self._follow(value.func)
            names = value.func.__code__.co_varnames if isinstance(value.func, FunctionType) else ()
            self._watch_arguments(dict(zip(names, value.args, strict=False)) | value.keywords)
        elif issubclass(kind, dict):
            for key in islice(value, MAX_ITEMS):
                read, write = partial(dict.get, value, key, _ABSENT), partial(setitem, value, key)
                label = _ADDRESS.sub("", repr(key))
                self._watch(f"{path}[{label:.40}]", name, read, write, is_item=True)
        elif issubclass(kind, list | tuple | deque):
            for index in range(min(len(value), MAX_ITEMS)):
                read, write = partial(value.__getitem__, index), partial(setitem, value, index)
                self._watch(f"{path}[{index}]", name, read, write, is_item=True)
        elif issubclass(kind, ModuleType):
            if self._is_own(value.__name__):
                self._owners.append((value.__name__, value, set()))
        elif issubclass(kind, type):
            if self._is_own(value.__module__):
                self.definitions.setdefault((value.__module__, value.__name__), value)
                self._owners.append((value.__name__, value, set()))
                self._follow(*value.__bases__, *(item for item in vars(value).values() if type(item) is FunctionType))
        elif kind in (SimpleNamespace, Namespace) or self._is_own(kind.__module__):
            self._owners.append((path or kind.__name__, value, set()))
            self._follow(kind)
        elif callable(value):
            self._follow(*map(vars(value).get, _WRAPPED))

    def _enter_function(self, function: FunctionType) -> None:
        code, variables = function.__code__, function.__globals__
        self._follow(vars(function).get("__wrapped__"))
        if not self._is_own(variables.get("__name__", "")):
            return
        self.definitions.setdefault((function.__module__, function.__qualname__), function)
        for name in dict.fromkeys(self._scan_code(code)):
            self._watch(name, name, partial(variables.get, name, _ABSENT), partial(setitem, variables, name))
        for name, cell in zip(code.co_freevars, function.__closure__ or (), strict=True):
            self._watch(name, name, partial(_read_cell, cell), partial(setattr, cell, "cell_contents"))
        defaults = zip(code.co_varnames[: code.co_argcount][::-1], (function.__defaults__ or ())[::-1], strict=False)
        self._watch_arguments(dict(defaults) | (function.__kwdefaults__ or {}))
        if vars(function) or function.__name__ in code.co_names:
            self._owners.append((function.__name__, function, set()))

    def _watch_arguments(self, arguments: Mapping[str, Any]) -> None:
        for name, value in arguments.items():
            if not _is_scalar(value):
                self._watch(name, name, partial(arguments.get, name), partial(_refuse_write, name))

    def _scan_code(self, code: CodeType) -> Iterator[str]:
        """Note how code uses identifiers, and yield those of its global variables."""
        self._names.update(code.co_names)
        instructions = list(dis.get_instructions(code))
        self._compared.update(_list_compared_names(instructions))
        for instruction, following in pairwise(instructions):
            name = instruction.argval
            if instruction.opname == "STORE_GLOBAL" or (
                instruction.opname == "STORE_DEREF" and name in code.co_freevars
            ):
                self._rebound.add(name)
            if isinstance(name, CodeType):
                yield from self._scan_code(name)
            elif instruction.opname.endswith("_GLOBAL"):
                yield name
            elif instruction.opname == "STORE_ATTR" and code.co_name != "__init__":
                self._assigned.add(name)
            if isinstance(name, str) and (following.opname.startswith(_TESTS) or following.argval == "get"):
                self._tested.add(name)

    def _watch_attributes(self) -> None:
        """Watch the attributes that the code seen so far names. They may lead to more code."""
        for path, owner, watched in self._owners:
            present = {*getattr(owner, "__dict__", ()), *getattr(type(owner), "__slots__", ())}
            may_appear = self._assigned if not isinstance(owner, type | ModuleType) else set()
            for name in sorted(((self._names & present) | may_appear) - watched):
                watched.add(name)
                self._watch(
                    f"{path}.{name}", name, partial(_read_attribute, owner, name), partial(setattr, owner, name)
                )

    def _is_own(self, module: str) -> bool:
        package = module.partition(".")[0]
        return package != "ripieno" and (package == self._package or not _is_library(package))


def _find_package(objective: Any) -> str:
    """Return the package of the objective, which counts as the user's own code even if it is installed."""
    for name in (*_WRAPPED, *_WRAPPED):
        objective = objective.func if type(objective) is partial else getattr_static(objective, name, objective)
    package = str(getattr(objective, "__module__", "")).partition(".")[0]
    return "" if package in sys.stdlib_module_names else package


@cache
def _is_library(package: str) -> bool:
    if package == "__main__":
        return False
    module = sys.modules.get(package)
    if not (file := getattr(module, "__file__", None) or next(iter(getattr(module, "__path__", ())), None)):
        return package in sys.stdlib_module_names
    return not INSTALLED.isdisjoint(Path(file).parts) or Path(file).is_relative_to(sysconfig.get_path("stdlib"))


def _list_compared_names(instructions: list[dis.Instruction]) -> Iterator[str]:
    """Yield the identifiers in the operands of `<` and `>`, which directly precede the comparison."""
    for number, comparison in enumerate(instructions):
        if comparison.opname == "COMPARE_OP" and comparison.argval in ("<", "<=", ">", ">="):
            for operand in reversed(instructions[:number]):
                if not _is_inside(operand.positions, comparison.positions):
                    break
                if operand.opname.startswith("LOAD") and isinstance(operand.argval, str):
                    yield operand.argval


def _is_inside(inner: dis.Positions | None, outer: dis.Positions | None) -> bool:
    if inner is None or outer is None or None in (*inner, *outer):
        return False
    starts_later = (inner.lineno, inner.col_offset) >= (outer.lineno, outer.col_offset)
    return starts_later and (inner.end_lineno, inner.end_col_offset) <= (outer.end_lineno, outer.end_col_offset)


def _fill(container: Any, content: Any) -> bool:
    """Give a container the content of another, so that other references to it see that. Return False if it is none."""
    if type(container) is not type(content):
        return False
    if isinstance(container, dict | set | list | deque):
        container.clear()
        (container.update if isinstance(container, dict | set) else container.extend)(content)
        return True
    if _is_model(container):
        with suppress(RuntimeError):  # its layers have changed
            container.load_state_dict(content.state_dict())
            return True
    if type(container).__name__ in ("ndarray", "Tensor") and container.shape == content.shape:
        with suppress(ValueError, RuntimeError):  # it is read-only, or needs a gradient
            container[...] = content
            return True
    return False


def _refuse_write(name: str, value: Any) -> None:
    raise TypeError(f"the bound argument {name} is a {type(value).__name__}, which cannot be set")


def _read_cell(cell: CellType) -> Any:
    with suppress(ValueError):
        return cell.cell_contents
    return _ABSENT


def _read_attribute(owner: Any, name: str) -> Any:
    """Return an attribute without running a property."""
    if type(vars(type(owner)).get(name)) is MemberDescriptorType:
        return getattr(owner, name, _ABSENT)
    return vars(owner).get(name, _ABSENT)


def _summarize(value: Any) -> Any:
    """Return a small value that differs after most changes in place."""
    kind = type(value)
    if issubclass(kind, dict | list | set | deque | tuple):
        return len(value)
    if kind is count:
        return repr(value)
    if _is_model(value):
        with suppress(RuntimeError, ValueError):  # a lazy or inference tensor
            tensors = [*value.parameters(), *value.buffers()]
            return [*map(_summarize_tensor, tensors)] if sum(item.numel() for item in tensors) <= MAX_WEIGHTS else None
    match kind.__module__.partition(".")[0], kind.__name__:
        case "numpy", "ndarray":
            return value.shape, hash(value.flat[:: value.size // MAX_ELEMENTS + 1].tobytes())
        case "torch", "Tensor":
            return _summarize_tensor(value)
        case "pandas", "DataFrame" | "Series":
            return len(value)
    return None


def _summarize_tensor(tensor: Any) -> tuple[Any, int]:
    return tensor.shape, tensor._version


def _is_model(value: Any) -> bool:
    return issubclass(type(value), getattr(sys.modules.get("torch.nn"), "Module", ()))


def _is_scalar(value: Any) -> bool:
    return value is None or isinstance(value, Number | str | bytes)


def _is_hyperparameter(value: Any, config: Mapping[str, Any]) -> bool:
    return _is_scalar(value) and any(type(value) is type(chosen) and value == chosen for chosen in config.values())


def _holds_score(value: Any) -> bool:
    """Return True for a number that is no integer, and for a short record with one, such as `(loss, model)`."""
    items = value.values() if isinstance(value, dict) else value if isinstance(value, list | tuple) else [value]
    return len(items) <= MAX_ITEMS and any(
        not isinstance(item, Integral) and (isinstance(item, Number) or getattr(item, "shape", None) == ())
        for item in items
    )

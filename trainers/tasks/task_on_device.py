"""A view of a Task in which the modules and tensors that it holds are on the model's device.

`Task.to(device)` would not do. A Task often holds its data too, which must stay on the host, and its `data` and `loss`
may use the same statistics. So an attribute moves only when code on the device's side reads it.
"""

from __future__ import annotations

import inspect
import re
from collections.abc import Iterator
from contextlib import contextmanager
from functools import cache, cached_property
from itertools import chain
from typing import Any
from weakref import WeakKeyDictionary

import torch
from torch import Tensor, nn
from torch.utils.weak import WeakTensorKeyDictionary

from ripieno.trainers.tasks.task_base_class import Task

HOST_METHODS = frozenset({"model", "data", "start", "collate", "order", "sample_costs", "summary", "load_files"})
"""The methods that get and return values on the host. They see the attributes as the Task has set them."""

MAX_ITEMS = 256
"""A larger list or dictionary is data, such as a vocabulary, and is not searched for tensors."""

PLACED = (Tensor, nn.Module, list, tuple, dict)

HOST_CLASS = "_ripieno_host_class"
HOST, PLAIN, FILLED = "_ripieno_host", "_ripieno_plain", "_ripieno_filled"
"""A view's slots: the results of `view_on_host` and `view_for_compiler`, and the containers that it has found empty."""

_moved: WeakKeyDictionary[nn.Module, torch.device] = WeakKeyDictionary()


def view_on_device(task: Task, device: torch.device) -> Task:
    """Return the view, which shares the task's attributes. A task that has never left the CPU is its own view there."""
    if device.type == "cpu" and not hasattr(type(task), HOST_CLASS):
        return task
    host = view_on_host(task)
    kind = _make_view_class(type(host), device)
    if type(task) is kind:
        return task
    view = _view_as(host, kind)
    object.__setattr__(view, HOST, host)
    object.__setattr__(view, FILLED, set())
    return view


def view_on_host(task: Task) -> Task:
    """Undo `view_on_device`. Return the original object, which a `functools.cache` on a method has as its key."""
    if not hasattr(type(task), HOST_CLASS):
        return task
    host: Task = getattr(task, HOST)
    if vars(host) is not vars(task):  # a copy of a view has its own attributes
        host = _view_as(task, type(host))
        object.__setattr__(task, HOST, host)
    return host


@contextmanager
def view_for_compiler(task: Task) -> Iterator[Task]:
    """Yield an ordinary object in place of a view, with those attributes placed that the code of `loss` mentions.

    `torch.compile` cannot trace a move. It would break the graph at each attribute, or not compile the loss at all.
    """
    host = view_on_host(task)
    if host is task:
        yield task
        return
    names = _list_names_in_loss(type(host)) or dir(host)
    placed = {name: getattr(task, name) for name in names if _holds_value(host, name)}
    if not hasattr(task, PLAIN):
        object.__setattr__(task, PLAIN, object.__new__(_make_plain_class(type(host))))
    plain: Task = getattr(task, PLAIN)
    given = {**vars(host), **placed}
    plain.__dict__ = dict(given)
    yield plain
    assigned = {name: value for name, value in vars(plain).items() if name not in given or value is not given[name]}
    vars(host).update(assigned)


def return_modules_to_host() -> None:
    """Undo the moves of modules, until code on the device's side reads them again. No pass may be under way."""
    with _outside_of_pass():
        for module in list(_moved):
            module.to("cpu")
    _moved.clear()


def _view_as(task: Task, kind: type[Task]) -> Task:
    view = object.__new__(kind)
    view.__dict__ = vars(task)
    return view


@cache
def _make_view_class(kind: type[Task], device: torch.device) -> type[Task]:
    copies = WeakTensorKeyDictionary()  # a host tensor -> its version, and its copy

    def place(value: Any) -> Any:
        if isinstance(value, nn.Module):
            return _place_module(value, device)
        if isinstance(value, Tensor):
            if not value.is_cpu:
                return value
            version = 0 if value.is_inference() else value._version
            if value not in copies or copies[value][0] != version:
                with _outside_of_pass():
                    copies[value] = version, value.detach().to(device)
            return copies[value][1]
        if type(value) not in (list, tuple, dict) or len(value) > MAX_ITEMS:
            return value
        items = list(value.values() if isinstance(value, dict) else value)
        placed = [place(item) for item in items]
        if all(new is old for new, old in zip(placed, items, strict=True)):
            return value  # so that the task can still change it
        return dict(zip(value, placed, strict=True)) if isinstance(value, dict) else type(value)(placed)

    def get_attribute(view: Task, name: str) -> Any:
        if name in HOST_METHODS:
            return getattr(view_on_host(view), name)
        value = kind.__getattribute__(view, name)
        if not isinstance(value, PLACED) or name == "__dict__":
            return value
        # Code on the device's side fills such a cache or log itself. Its additions to a placed copy would be lost.
        filled = object.__getattribute__(view, FILLED)
        is_container = type(value) in (list, dict)
        if is_container and not value:
            filled.add(name)
        return value if is_container and name in filled else place(value)

    return _make_subclass(
        kind, {"__getattribute__": get_attribute, "__slots__": (HOST, PLAIN, FILLED), HOST_CLASS: kind}
    )


@cache
def _make_plain_class(kind: type[Task]) -> type[Task]:
    return _make_subclass(kind, {})


def _make_subclass(kind: type[Task], members: dict[str, Any]) -> type[Task]:
    if hasattr(kind, "__del__"):  # the task's files and connections outlive a view
        members = {**members, "__del__": lambda view: None}
    return type(kind.__name__, (kind,), {"__module__": kind.__module__, "__qualname__": kind.__qualname__, **members})


@cache
def _list_names_in_loss(kind: type[Task]) -> tuple[str, ...] | None:
    """Return the words in the source of `loss`, and in that of the methods and properties among them."""
    names = ["loss"]
    for name in names:
        for base in kind.__mro__:
            member = vars(base).get(name)
            method: Any = member.fget if isinstance(member, property) else member
            function = inspect.unwrap(method)
            if inspect.isfunction(function):
                try:
                    words = set(re.findall(r"\w+", inspect.getsource(function)))
                except OSError:  # it was typed into an interpreter
                    return None
                names += sorted(words - HOST_METHODS - set(names))
    return tuple(names)


def _holds_value(task: Task, name: str) -> bool:
    """Return whether an attribute may need placing. A user's `cached_property` may, once it is computed."""
    value = vars(task).get(name, getattr(type(task), name, None))
    is_lazy = isinstance(value, cached_property) and not value.func.__module__.startswith("ripieno.")
    return is_lazy or (isinstance(value, PLACED) and not name.startswith("__"))


def _place_module(module: nn.Module, device: torch.device) -> nn.Module:
    """Move the module itself, since it may have state. One that someone else has placed, like the model, stays."""
    if module not in _moved and any(not tensor.is_cpu for tensor in chain(module.parameters(), module.buffers())):
        return module
    if _moved.get(module) != device:
        _moved[module] = device
        with _outside_of_pass():
            module.to(device)
    return module


@contextmanager
def _outside_of_pass() -> Iterator[None]:
    """Make ordinary tensors, which later passes can use, even if this one is in inference mode or under `vmap`."""
    with torch.inference_mode(False), torch._C._DisableFuncTorch():
        yield

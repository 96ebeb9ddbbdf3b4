"""A view of a Task in which the modules and tensors that it holds are on the model's device.

`Task.to(device)` would not do. A Task often holds its data too, which must stay on the host, and its `data` and `loss`
may use the same statistics. So an attribute moves only when code on the device's side reads it.
"""

from __future__ import annotations

from functools import cache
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

HOST_CLASS = "_ripieno_host_class"

_moved: WeakKeyDictionary[nn.Module, torch.device] = WeakKeyDictionary()


def view_on_device(task: Task, device: torch.device) -> Task:
    """Return the view, which shares the task's attributes. A task that has never left the CPU is its own view there."""
    kind = type(task)
    if device.type == "cpu" and not hasattr(kind, HOST_CLASS):
        return task
    return _view_as(task, _make_view_class(getattr(kind, HOST_CLASS, kind), device))


def view_on_host(task: Task) -> Task:
    """Undo `view_on_device`."""
    return _view_as(task, getattr(type(task), HOST_CLASS, type(task)))


def _view_as(task: Task, kind: type[Task]) -> Task:
    if type(task) is kind:
        return task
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
            return getattr(_view_as(view, kind), name)
        value = kind.__getattribute__(view, name)
        if isinstance(value, (Tensor, nn.Module, list, tuple, dict)) and name != "__dict__":
            return place(value)
        return value

    names = {"__module__": kind.__module__, "__qualname__": kind.__qualname__}
    return type(kind.__name__, (kind,), {**names, "__getattribute__": get_attribute, HOST_CLASS: kind})


def _place_module(module: nn.Module, device: torch.device) -> nn.Module:
    """Move the module itself, since it may have state. One that someone else has placed, like the model, stays."""
    if module not in _moved and any(not tensor.is_cpu for tensor in chain(module.parameters(), module.buffers())):
        return module
    if _moved.get(module) != device:
        _moved[module] = device
        module.to(device)
    return module

"""A guard against tasks and models that keep values from a vectorized pass."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager
from operator import is_not
from typing import Any

from torch import nn

from ripieno.trainers.errors import NotVectorizable
from ripieno.trainers.tasks.task_base_class import Task

MAX_ENTRIES = 1000
"""Longer lists and dictionaries are taken for data, and are not watched."""

_UNWATCHED = vars(nn.Module()).keys() - {"_buffers"}


@contextmanager
def forbid_assignments(task: Task, module: nn.Module) -> Iterator[None]:
    """Undo the block's changes to the task's and the model's attributes, and to the lists and dictionaries among them.

    A tensor of a vectorized pass is invalid afterwards, so a stored one could make ordinary passes fail.

    Raises:
        NotVectorizable: The block made such a change.
    """
    layers = list(module.modules())
    saved = [(owner, container, container.copy()) for owner in (task, *layers) for container in _list_containers(owner)]
    parameters = [(layer._parameters, *item) for layer in layers for item in layer._parameters.items()]
    try:
        yield
    finally:
        for table, name, parameter in parameters:  # `functional_call` does not restore a layer that has two names
            table[name] = parameter
        changed = [owner for owner, container, before in saved if restore_entries(container, before)]
    if changed:
        raise NotVectorizable(f"the forward pass changes an attribute of {type(changed[0]).__name__}")


def _list_containers(owner: object) -> list[Any]:
    values = (value for name, value in vars(owner).items() if name not in _UNWATCHED)
    containers = (value for value in values if isinstance(value, dict | list | deque))
    return [vars(owner), *(container for container in containers if len(container) <= MAX_ENTRIES)]


def restore_entries(container: Any, before: Any) -> bool:
    """Give the container its earlier entries. Return whether they had changed."""
    is_dict = isinstance(container, dict)
    now, then = (container.values(), before.values()) if is_dict else (container, before)
    if len(now) == len(then) and not any(map(is_not, now, then)):
        return False
    container.clear()
    (container.update if is_dict else container.extend)(before)
    return True

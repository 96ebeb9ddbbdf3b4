"""From `package.module:Class` to a Task, and to the arguments of its model."""

from __future__ import annotations

import inspect
import sys
from collections.abc import Iterable, Sequence
from pathlib import Path

from trainers.errors import ArgumentInvalid, TaskInvalid
from trainers.exits import exits_told
from trainers.randomness import seeded
from trainers.tasks.imports import BETWEEN, CPU, NotThere, imported
from trainers.tasks.task import Task


def load_task(given: str, folders: Sequence[Path] = ()) -> Task:
    """Imports the module and makes the task, both on a chance of their own that is the same in every process.

    Args:
        given: `package.module:Class`, to be found from sys.path.
        folders: Searched before all others, in order. They stay on sys.path, since the task may import more later.
    Raises:
        TaskInvalid: no such module or class, not a Task, or its constructor wants arguments. Whatever the user's
            module itself raises while it is imported passes through.
    """
    sys.path[:0] = [name for folder in folders if (name := str(folder.resolve())) not in sys.path]
    try:
        task_class = imported(given)
    except NotThere as error:
        raise TaskInvalid(given, str(error)) from error
    class_name = given.partition(BETWEEN)[2]
    if not _is_task(task_class):
        raise TaskInvalid(given, f"{class_name} is no subclass of ripieno.Task")
    missing = inspect.getattr_static(task_class, "__abstractmethods__", frozenset())
    if missing:
        raise TaskInvalid(given, f"{class_name} does not define {', '.join(sorted(missing))}")
    if any(parameter.default is parameter.empty for parameter in _named(task_class)):
        raise TaskInvalid(given, f"{class_name} wants arguments, and a task is made without any; give them defaults")
    with seeded(0, CPU), exits_told():  # whether or not the module had to be imported first
        task: Task = task_class()
    return task


def require_model_arguments(task: Task, given: Iterable[str]) -> None:
    """Checks the names, not the values, of arguments for `task.model`.

    Raises:
        ArgumentInvalid: one that it does not take, or one without a default that is not given.
    """
    names = set(given)
    parameters = {parameter.name: parameter for parameter in _named(task.model)}
    takes_any = any(p.kind is p.VAR_KEYWORD for p in inspect.signature(task.model).parameters.values())
    needed = {name for name, parameter in parameters.items() if parameter.default is parameter.empty}
    wrong = sorted(needed - names) + ([] if takes_any else sorted(names - parameters.keys()))
    if wrong:
        raise ArgumentInvalid(type(task).__name__, wrong[0], tuple(parameters))


def _is_task(value: object) -> bool:
    return isinstance(value, type) and issubclass(value, Task) and value is not Task


def _named(function: object) -> list[inspect.Parameter]:
    """Parameters that can be given by name."""
    assert callable(function)
    kinds = (inspect.Parameter.POSITIONAL_OR_KEYWORD, inspect.Parameter.KEYWORD_ONLY)
    return [parameter for parameter in inspect.signature(function).parameters.values() if parameter.kind in kinds]

"""Loading of a Task from `package.module:Class`, and validation of its model arguments."""

from __future__ import annotations

import inspect
import json
import sys
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any

import torch
from msgspec.structs import replace

from ripieno._shared.run_logging.data_files import reading_data
from ripieno.trainers.errors import ArgumentInvalid, TaskInvalid
from ripieno.trainers.model_execution_options import ComputeOptions
from ripieno.trainers.model_interface import ModelInterface
from ripieno.trainers.rng_seeding import seed_rngs
from ripieno.trainers.tasks.class_import_by_name import CPU, PATH_SEPARATOR, ImportPathError, import_object
from ripieno.trainers.tasks.flower.flower_task import FlowerTask, is_flower_app, wrap_flower_app
from ripieno.trainers.tasks.task_arguments import (
    OWN_TASK_ARGS,
    TASK_ARGS,
    convert_task_args,
    identify_task_args,
    list_task_parameters,
    resolve_task_args,
)
from ripieno.trainers.tasks.task_base_class import Task
from ripieno.trainers.tasks.task_on_device import view_on_host
from ripieno.trainers.user_code_exit_guard import intercept_exits


def load_task(given: str, folders: Sequence[Path] = (), compute: ComputeOptions | None = None, data: str = "") -> Task:
    """Import and instantiate a task, with the RNGs seeded identically in every process.

    Args:
        given: `package.module:Class`, importable from `sys.path`. It may also name a Flower app.
        folders: Folders to search first, in order. They stay on `sys.path`, since the task may import more later.
        compute: The task's arguments, and how it loads data and runs training passes. Its TF32 setting applies to the
            whole process.
        data: A site's data folder. It replaces the argument `folder`, if the task has one.
    Returns:
        The task instance.
    Raises:
        TaskInvalid: The class does not exist, or is not a complete Task. Errors raised by the user's code pass through.
        TaskArgumentsInvalid: See `convert_task_args`.
    """
    sys.path[:0] = [name for folder in folders if (name := str(folder.resolve())) not in sys.path]
    try:
        task_class = import_object(given)
    except ImportPathError as error:
        raise TaskInvalid(given, str(error)) from error
    module_name, _, class_name = given.partition(PATH_SEPARATOR)
    if is_flower_app(task_class):
        task_class = wrap_flower_app(task_class, module_name)
    if not _is_task(task_class):
        raise TaskInvalid(given, f"{class_name} is not a subclass of ripieno.Task")
    missing = inspect.getattr_static(task_class, "__abstractmethods__", frozenset())
    if missing:
        raise TaskInvalid(given, f"{class_name} does not define {', '.join(sorted(missing))}")
    arguments = compute.task_args if compute else {}
    if data and "folder" in list_task_parameters(task_class):
        arguments = {**arguments, "folder": data}
    task = _create_task(task_class, arguments, compute)
    if isinstance(task, FlowerTask):
        task._import_path = given
    if compute is not None and compute.tf32 is not None:
        torch.backends.cuda.matmul.allow_tf32 = torch.backends.cudnn.allow_tf32 = compute.tf32
    return task


def _create_task(task_class: type[Task], task_args: Mapping[str, Any], compute: ComputeOptions | None) -> Task:
    arguments = convert_task_args(task_class, task_args)
    # the same RNG state whether or not the module was already imported
    with seed_rngs(0, CPU), intercept_exits():
        task = task_class(**arguments)
    if compute is not None:
        task._compute = compute
        task._restore(json.loads(compute.labels or "null"), ModelInterface.from_json(compute.interface))
    return task


def find_other_task_args(task: Task, model: Mapping[str, Any]) -> dict[str, Any] | None:
    """Return the Task arguments that a model's arguments ask for, or None if they are those of `task`."""
    own = task._compute.task_args
    if not any(name.startswith((TASK_ARGS, OWN_TASK_ARGS)) for name in model):
        return None
    asked = resolve_task_args(own, model)
    if OWN_TASK_ARGS in model:  # the model may be older than an argument that has no default
        required = (name for name, each in list_task_parameters(type(task)).items() if each.default is each.empty)
        asked = {name: own[name] for name in required if name in own} | asked
    return None if identify_task_args(asked) == identify_task_args(own) else asked


def vary_task(task: Task, task_args: Mapping[str, Any]) -> Task:
    """Return a new instance of a task's class with other arguments. Raises TaskArgumentsInvalid."""
    with reading_data():
        varied = _create_task(type(view_on_host(task)), task_args, replace(task._compute, task_args=dict(task_args)))
    if task.previous is not None:
        varied.previous = task.previous
    return varied


def require_model_arguments(task: Task, given: Iterable[str]) -> None:
    """Check the names, but not the values, of the arguments for `task.model`.

    Args:
        task: The task.
        given: The argument names.
    Raises:
        ArgumentInvalid: An argument is unknown, or a required one is missing.
    """
    names = set(given)
    parameters = {parameter.name: parameter for parameter in _list_keyword_parameters(task.model)}
    takes_any = any(p.kind is p.VAR_KEYWORD for p in inspect.signature(task.model).parameters.values())
    needed = {name for name, parameter in parameters.items() if parameter.default is parameter.empty}
    mismatched = sorted(needed - names) + ([] if takes_any else sorted(names - parameters.keys()))
    if mismatched:
        raise ArgumentInvalid(type(task).__name__, mismatched[0], tuple(parameters))


def _is_task(value: object) -> bool:
    return isinstance(value, type) and issubclass(value, Task) and value is not Task


def _list_keyword_parameters(function: object) -> list[inspect.Parameter]:
    """Return the parameters that can be passed by keyword."""
    assert callable(function)
    kinds = (inspect.Parameter.POSITIONAL_OR_KEYWORD, inspect.Parameter.KEYWORD_ONLY)
    return [parameter for parameter in inspect.signature(function).parameters.values() if parameter.kind in kinds]

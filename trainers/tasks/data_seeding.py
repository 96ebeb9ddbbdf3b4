"""The seed of `Task.data`, which gives every caller the same splits. That includes a `Task.model` that reads them."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from functools import partial
from typing import Any

import torch
from torch import nn
from torch.utils.data import Dataset

from ripieno._shared.run_logging.data_files import reading_data
from ripieno._shared.secret_references import resolve_references
from ripieno.trainers.errors import SecretUnset
from ripieno.trainers.rng_seeding import restore_rngs, save_rngs, seed_shared_rngs
from ripieno.trainers.tasks.dataset_splits import Split
from ripieno.trainers.tasks.task_arguments import convert_task_args
from ripieno.trainers.tasks.task_base_class import Task
from ripieno.trainers.tasks.task_on_device import return_modules_to_host, view_on_host

CPU = torch.device("cpu")
HAS_LOADED = "_ripieno_has_loaded"


def seed_data(task: Task, device: torch.device = CPU) -> AbstractContextManager[None]:
    """Seed the global generators with the run's data seed inside the block, if it has one."""
    seed = task._compute.splits.seed
    return nullcontext() if seed is None else seed_shared_rngs(seed, device)


def load_split(task: Task, split: Split, device: torch.device = CPU) -> Dataset[Any]:
    """Call `Task.data` with the data seed."""
    task = view_on_host(task)
    return_modules_to_host()  # `data` may use one that `loss` has moved, such as a teacher that labels the samples
    vars(task)[HAS_LOADED] = True
    with seed_data(task, device), reading_data():
        return task.data(split)


def call_model(task: Task, arguments: Mapping[str, Any]) -> nn.Module:
    """Call `Task.model`, such that it sees the run's splits, with the values of the secrets that its arguments name.

    Its calls of `Task.data` are seeded. If it is the first to fill an attribute of the task, as a `cached_property`
    with a `random_split` does, `Task.data` fills that instead and the model is built again.

    Raises:
        SecretUnset: The environment lacks such a secret.
    """
    task = view_on_host(task)
    try:
        resolved = resolve_references(dict(arguments))
    except KeyError as error:
        raise SecretUnset(*error.args) from None
    if task._compute.splits.seed is None or "data" in vars(task):
        return task.model(**resolved)
    before, rngs = dict(vars(task)), save_rngs()
    with _seed_own_calls(task):
        model = task.model(**resolved)
    filled = [name for name, value in vars(task).items() if before.get(name) is not value]
    if HAS_LOADED in before or not (filled := [name for name in filled if _may_hold_data(task, name)]):
        return model
    del model
    for name in filled:
        del vars(task)[name]
    vars(task).update({name: before[name] for name in filled if name in before})
    with suppress(Exception):  # where data is needed, the error is raised again
        load_split(task, Split.TRAIN)
    restore_rngs(rngs)
    return call_model(task, arguments)


def find_attribute_of_data(task: Task, names: Collection[str]) -> str:
    """Return one of these attributes that `Task.data` reads, or "". Cost: loads the data again, up to that read."""

    task = view_on_host(task)

    class Found(BaseException):
        pass

    def get_attribute(self: Task, name: str) -> Any:
        if name in watched_names:
            raise Found(name)
        return type(task).__getattribute__(self, name)

    watched_names: set[str] = set()
    subclass = type(type(task).__name__, (type(task),), {"__getattribute__": get_attribute})
    # a new task, without the datasets that `task` has cached
    watched = subclass(**convert_task_args(type(task), task._compute.task_args))
    vars(watched).update({name: vars(task)[name] for name in (*names, "_compute") if name in vars(task)})
    watched_names.update(names)
    try:
        for split in Split:
            with suppress(Exception):  # the dry run reports it
                load_split(watched, split)
    except Found as found:
        return str(found)
    return ""


@contextmanager
def _seed_own_calls(task: Task) -> Iterator[None]:
    def call(data: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        del vars(task)["data"]  # its calls of itself continue with its generators, as in `load_split`
        try:
            with seed_data(task):
                return data(*args, **kwargs)
        finally:
            vars(task)["data"] = seeded

    vars(task)["data"] = seeded = partial(call, task.data)
    try:
        yield
    finally:
        del vars(task)["data"]


def _may_hold_data(task: Task, name: str) -> bool:
    """Return False for an attribute of Ripieno's, a plain value, a module, and a tokenizer or its like."""
    value = vars(task)[name]
    is_ours = any(name in vars(base) for base in type(task).__mro__ if base.__module__.startswith("ripieno."))
    is_plain = isinstance(value, int | float | str | nn.Module | None)
    return not (is_ours or name.startswith("_ripieno") or is_plain or type(value).__module__.startswith("transformers"))

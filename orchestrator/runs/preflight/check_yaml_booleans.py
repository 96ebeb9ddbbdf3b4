"""Preflight check for strings such as `no` where the user's code or torch expects a bool.

YAML 1.2 reads `no` and `off` as strings, and every non-empty string is true in Python.
"""

from __future__ import annotations

import inspect
import logging
import re
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from typing import Any

from ripieno.orchestrator.engine.spaces.search_space import Choice
from ripieno.orchestrator.engine.spaces.space_parsing import read_space, walk_parameters
from ripieno.orchestrator.spec.merge_section import SourceFile
from ripieno.orchestrator.spec.search_section import Search
from ripieno.orchestrator.spec.shared_sections import Optimizer, Section
from ripieno.orchestrator.spec.top_level_schema import Spec
from ripieno.orchestrator.spec.train_section import Schedule
from ripieno.orchestrator.spec.validation_errors import Keys, Violation, format_keys, format_value, reject
from ripieno.trainers import Task
from ripieno.trainers.errors import TrainersError
from ripieno.trainers.optimizing.lr_schedules import NESTED_OPTION, resolve_scheduler
from ripieno.trainers.optimizing.optimizer_construction import resolve_class
from ripieno.trainers.tasks.huggingface import HuggingFaceTask
from ripieno.trainers.tasks.lightning import LightningTask

TRUE_WORDS = frozenset({"yes", "y", "on", "true"})
"""These act as the user means them, so they are accepted."""

CLEARLY_FALSE_WORDS = frozenset({"no", "off", "false"})
FALSE_WORDS = CLEARLY_FALSE_WORDS | {"n", "none", "null", "0"}
STRING_TYPES = frozenset({"str", "Literal"})


def check_booleans(task: Task, spec: Spec) -> Iterator[Violation]:
    """Check the arguments of the model, and of every optimizer and scheduler, against their signatures."""
    yield from _check_arguments((spec.verb, "model"), task.model, spec.section.model)
    for keys, section in _walk_sections((spec.verb,), spec.section):
        with suppress(TrainersError):  # an unknown class is reported elsewhere
            if isinstance(section, SourceFile):
                yield from _check_arguments((*keys, "model"), task.model, section.model or {})
            elif isinstance(section, Schedule):
                yield from _check_scheduler(keys, {"name": section.name, **section.options})
            elif isinstance(section, Search):
                yield from _check_space(task, section)
            elif isinstance(section, Optimizer):
                yield from _check_arguments(keys, resolve_class(section.name), section.options)
                for number, group in enumerate(section.groups):
                    kind = resolve_class(group.name or section.name)
                    yield from _check_arguments((*keys, "groups", number), kind, group.model_extra or {})


def _walk_sections(keys: Keys, value: object) -> Iterator[tuple[Keys, Section]]:
    if isinstance(value, Section):
        yield keys, value
    children = value if isinstance(value, Section) else enumerate(value) if isinstance(value, list) else ()
    for key, child in children:
        yield from _walk_sections((*keys, key), child)


def _check_scheduler(keys: Keys, settings: Mapping[str, Any]) -> Iterator[Violation]:
    yield from _check_arguments(keys, resolve_scheduler(str(settings.get("name"))), settings)
    nested = settings.get(NESTED_OPTION)
    for number, inner in enumerate(nested if isinstance(nested, list) else ()):
        if isinstance(inner, Mapping):
            yield from _check_scheduler((*keys, NESTED_OPTION, number), inner)


def _check_space(task: Task, search: Search) -> Iterator[Violation]:
    choices = [
        (keys, parameter.name, [option.value for option in parameter.domain.options])
        for keys, parameter in walk_parameters(read_space(search.space)[0])
        if isinstance(parameter.domain, Choice)
    ]
    names = [search.optimizer.name, *(v for _, name, values in choices if name == "optimizer.name" for v in values)]
    receivers = {"model": [task.model], "optimizer": [resolve_class(str(name)) for name in names]}
    for keys, name, values in choices:
        group, _, argument = name.partition(".")
        for value in values:
            if any(_is_misread(receiver, argument, value) for receiver in receivers.get(group, ())):
                yield _reject_string(("search", "space", *keys), value)
            elif group == "model":
                _warn_of_false_words(("search", "space", *keys), value, _find_parameter(task.model, argument))


def _check_arguments(keys: Keys, function: Callable[..., Any], arguments: Mapping[str, Any]) -> Iterator[Violation]:
    for name, value in arguments.items():
        if _is_misread(function, name, value):
            yield _reject_string((*keys, name), value)
        else:
            _warn_of_false_words((*keys, name), value, _find_parameter(function, name))


def _warn_of_false_words(keys: Keys, value: object, parameter: inspect.Parameter | None = None) -> None:
    """Warn of `no` and its kin, also inside mappings and lists, unless the parameter is known to take strings."""
    if parameter is not None and (_list_types(parameter) & STRING_TYPES or isinstance(parameter.default, str)):
        return
    if isinstance(value, str) and value.lower() in CLEARLY_FALSE_WORDS:
        logging.getLogger("ripieno").warning(
            "warning: %s is passed on as the string %r, which counts as true in Python. Write false without quotes. "
            "If you mean the string, declare the argument as a str.",
            format_keys(keys),
            value,
        )
    children = value.items() if isinstance(value, Mapping) else enumerate(value) if isinstance(value, list) else ()
    for key, child in children:
        _warn_of_false_words((*keys, key), child)


def _reject_string(keys: Keys, value: object) -> Violation:
    return reject(
        keys,
        f"expects true or false, but {format_value(value)} is a string, which would count as true. Write true or "
        "false without quotes.",
    )


def _list_receivers(function: Callable[..., Any]) -> list[Callable[..., Any]]:
    """Return the function, then those that get its `**kwargs`: a LightningModule and constructors of base classes."""
    if isinstance(task := getattr(function, "__self__", None), LightningTask) and hasattr(task, "module"):
        return [function, *_list_receivers(task.module)]
    return [function, *(base.__init__ for base in getattr(function, "__mro__", ()))]


def _find_parameter(function: Callable[..., Any], name: str) -> inspect.Parameter | None:
    found = (inspect.signature(receiver).parameters.get(name) for receiver in _list_receivers(function))
    return next(filter(None, found), None)


def _list_types(parameter: inspect.Parameter) -> set[str]:
    """Return the type names in a parameter's annotation, except the key type of a mapping."""
    return set(re.findall(r"\w+", re.sub(r"(?i)(dict|mapping)\[str\b", "", str(parameter.annotation))))


def _is_misread(function: Callable[..., Any], name: str, value: object) -> bool:
    """Return whether a string goes to a bool. A parameter that only defaults to one may also take other strings."""
    if not isinstance(value, str) or value.lower() in TRUE_WORDS:
        return False
    if (parameter := _find_parameter(function, name)) is None:
        is_hugging_face = isinstance(getattr(function, "__self__", None), HuggingFaceTask)
        return is_hugging_face and value.lower() in CLEARLY_FALSE_WORDS  # no option of from_pretrained takes these
    if (types := _list_types(parameter)) & STRING_TYPES:
        return False
    return "bool" in types or (isinstance(parameter.default, bool) and value.lower() in FALSE_WORDS)

"""The arguments that a model factory takes from a trial's configuration."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Iterator, Mapping
from typing import Any

from ripieno.orchestrator.errors import BadInput

WHOLE_CONFIG = ("config", "cfg", "hparams")
"""Parameters that get the whole configuration."""

TRAINING_GROUPS = ("optim", "sched", "lr_sched")
"""Prefixes of the nested groups whose entries, such as `momentum` and `eps`, are not the model's."""


def select_arguments(
    factory: Callable[..., Any], config: Mapping[str, Any], fixed: Mapping[str, Any]
) -> dict[str, Any]:
    """Return a factory's keyword arguments. `fixed` has those that the configuration lacks.

    Raises:
        BadInput: A required argument is missing, or several nested entries could be meant.
    """
    parameters = [item for item in inspect.signature(factory).parameters.values() if item.name != "self"]
    arguments = dict(fixed)
    if any(item.kind is item.VAR_KEYWORD for item in parameters):
        takes_whole = any(item.name in WHOLE_CONFIG for item in parameters)
        arguments |= {} if takes_whole else config
    for parameter in parameters:
        name = parameter.name
        if parameter.kind in (parameter.VAR_KEYWORD, parameter.VAR_POSITIONAL):
            continue
        if name in WHOLE_CONFIG and name not in config:
            arguments.setdefault(name, dict(config))
        elif values := _find_values(name, config):
            arguments[name] = values[0]
        elif parameter.default is parameter.empty and name not in fixed:
            raise BadInput(
                f"the model needs the argument {name}, but the trial's configuration has only: {', '.join(config)}. "
                f"Give {name} a default, or build the model from one argument named config"
            )
    return arguments


def _find_values(name: str, config: Mapping[str, Any]) -> list[Any]:
    """Return the entry for a parameter, if there is one: in the group `model`, at the top, or in another group."""
    entries = dict(_flatten(config, ""))
    for path in (f"model.{name}", name):
        if path in entries:
            return [entries[path]]
    paths = [path for path in entries if path.endswith(f".{name}") and not path.startswith(TRAINING_GROUPS)]
    if len(paths) > 1:
        raise BadInput(
            f"the model's argument {name} could be {' or '.join(paths)} of the trial's configuration. Build the model "
            "from one argument named config"
        )
    return [entries[path] for path in paths]


def _flatten(config: Mapping[str, Any], above: str) -> Iterator[tuple[str, Any]]:
    for key, value in config.items():
        path = above + str(key).replace("/", ".").lstrip("+-").replace("-", "_")  # as commands spell their options
        yield path, value
        if isinstance(value, Mapping):
            yield from _flatten(value, f"{path}.")

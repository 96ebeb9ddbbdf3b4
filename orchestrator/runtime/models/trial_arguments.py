"""The arguments that a model factory takes from a trial's configuration."""

from __future__ import annotations

import inspect
import re
from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import partial
from numbers import Integral, Real
from typing import Any, NamedTuple

import structlog

from ripieno.orchestrator.engine.storage.object_labels import find_label
from ripieno.orchestrator.errors import BadInput

WHOLE_CONFIG = ("config", "cfg", "hparams")
"""Parameters that get the whole configuration."""

LOOP_GROUP = "train_loop_config"
"""Ray Train's group, whose entries count as top-level ones."""

TRAINING_GROUP = re.compile(r"(^|[._])(optim|opt[._]|sched|adam|sgd|rmsprop|loss|criterion)", re.IGNORECASE)
MODEL_GROUP = re.compile(r"(^|[._])(model|net|arch|backbone|encoder|decoder)", re.IGNORECASE)
TRAINING_OPTIONS = ("lr", "eps", "epsilon", "momentum", "alpha", "beta", "betas", "gamma", "weight_decay")
"""Names that optimizers use too. Among nested groups, only a MODEL_GROUP provides them."""

RUN_ENTRY = re.compile(
    r"(^|[._])(lr|learning_rate|momentum|betas?\d?|weight_decay|wd|l2|nesterov|batch|bs|epochs?|steps|iterations|warmup|"
    r"patience|clip|seed|workers|device|gpus?|dir|path|data|dataset|augment\w*|smoothing)($|[._])",
    re.IGNORECASE,
)
"""Entries that describe a trial's training or its surroundings, and so are not meant for its model."""

_log = structlog.get_logger()


class Selection(NamedTuple):
    """A factory's keyword arguments for one trial.

    Attributes:
        taken: The paths of the configuration's entries that are among them.
        defaults: The parameters that keep their defaults.
        unused: The paths of the other entries.
        unexplained: The values of those among them that may describe the model, by path.
        rivals: The pairs of such an entry and a parameter whose default it could be meant to replace.
    """

    arguments: dict[str, Any]
    taken: tuple[str, ...]
    defaults: tuple[str, ...]
    unused: tuple[str, ...]
    unexplained: dict[str, Any]
    rivals: tuple[tuple[str, str], ...]


def select_arguments(factory: Callable[..., Any], config: Mapping[str, Any], fixed: Mapping[str, Any]) -> Selection:
    """Select a factory's arguments. `fixed` and the keywords of a `partial` override the configuration.

    Raises:
        BadInput: An argument is missing, could be several nested entries, or is only the label of an object.
    """
    signature = [item for item in inspect.signature(factory).parameters.values() if item.name != "self"]
    named = {item.name: item for item in signature if item.kind not in (item.VAR_KEYWORD, item.VAR_POSITIONAL)}
    explicit = {**(factory.keywords if isinstance(factory, partial) else {}), **fixed}
    entries = {path.removeprefix(f"{LOOP_GROUP}."): value for path, value in _flatten(config, "")}
    whole = [name for name in named if name in WHOLE_CONFIG]
    paths = {}
    if not whole and any(item.kind is item.VAR_KEYWORD for item in signature):
        paths = {name: path for name, path in _list_keywords(entries).items() if name not in explicit}
    defaults = []
    for name, parameter in named.items():
        if name in explicit or name in whole:
            continue
        if path := _find_path(name, entries):
            paths[name] = path
        elif parameter.default is parameter.empty:
            raise BadInput(
                f"the model needs the argument {name}, but the trial's configuration has only: {', '.join(config)}. "
                f"Give {name} a default, or build the model from one argument named config"
            )
        else:
            defaults.append(name)
    arguments = {name: entries[path] for name, path in paths.items()} | dict(fixed)
    for name in whole:
        value = config.get(name, dict(config))
        arguments[name] = _override(value, explicit[name]) if name in explicit else value
    _refuse_labels(arguments)
    leaves = [path for path, value in entries.items() if not isinstance(value, Mapping)]
    prefixes = tuple(f"{path}." for path in [*paths.values(), *whole])
    takes_all = any(name not in config for name in whole)
    taken = tuple(path for path in leaves if takes_all or f"{path}.".startswith(prefixes))
    unused = tuple(path for path in leaves if path not in taken)
    unexplained = {
        path: entries[path]
        for path in unused
        if not (TRAINING_GROUP.search(path) or RUN_ENTRY.search(path) or path.rpartition(".")[2] in explicit)
    }
    rivals = tuple(
        (path, name)
        for path, value in unexplained.items()
        for name in defaults
        if _may_replace(value, named[name].default)
    )
    return Selection(arguments, taken, tuple(defaults), unused, unexplained, rivals)


def _may_replace(value: Any, default: Any) -> bool:
    """Return whether a value is of a default's kind and differs from it. A string may stand for any object."""
    if value is None or default is None:
        return value is not default
    kind, expected = (
        next((kind for kind in (bool, Integral, Real, str) if isinstance(item, kind)), object)
        for item in (value, default)
    )
    if object in (kind, expected):
        return {kind, expected} <= {str, object} and value is not default
    return (kind is expected or (kind, expected) == (Integral, Real)) and bool(value != default)


def report_selections(selections: Iterable[Selection]) -> None:
    """Log where the arguments come from."""
    for taken, defaults, unused in dict.fromkeys((item.taken, item.defaults, item.unused) for item in selections):
        parts = {"model arguments from the trials": taken, "defaults used": defaults, "entries not used": unused}
        message = "; ".join(f"{title}: {', '.join(names) or 'none'}" for title, names in parts.items())
        _log.info("model_arguments_selected", message=message)


def _list_keywords(entries: Mapping[str, Any]) -> dict[str, str]:
    """Return the paths for `**kwargs` by name: the entries of the group `model`, or else the top-level ones."""
    prefix = "model." if any(path.startswith("model.") for path in entries) else ""
    paths = {path.removeprefix(prefix): path for path in entries if path.startswith(prefix) and path != LOOP_GROUP}
    return {name: path for name, path in paths.items() if name.rpartition(".")[0] not in paths}


def _find_path(name: str, entries: Mapping[str, Any]) -> str | None:
    """Return the entry for a parameter, if there is one: in the group `model`, at the top, or in another group."""
    for path in (f"model.{name}", name):
        if path in entries:
            return path
    paths = [path for path in entries if path.endswith(f".{name}") and _may_describe_model(path, name)]
    if len(paths) > 1:
        raise BadInput(
            f"the model's argument {name} could be {' or '.join(paths)} of the trial's configuration. Build the model "
            "from one argument named config"
        )
    return paths[0] if paths else None


def _may_describe_model(path: str, name: str) -> bool:
    groups = path.removesuffix(name)
    return not TRAINING_GROUP.search(groups) and (name not in TRAINING_OPTIONS or bool(MODEL_GROUP.search(groups)))


def _override(value: Any, explicit: Any) -> Any:
    """Return an explicit value, merged into the trial's at every depth where both are mappings."""
    if not isinstance(value, Mapping) or not isinstance(explicit, Mapping):
        return explicit
    return {**value, **{key: _override(value.get(key), item) for key, item in explicit.items()}}


def _refuse_labels(arguments: Mapping[str, Any]) -> None:
    for path, value in _flatten(arguments, ""):
        if not isinstance(value, Mapping) and (label := find_label(value)):
            raise BadInput(
                f"the model's argument {path} was a Python object, of which a search: reference has only the label "
                f"{label}. Pass the search's result object to ripieno.merge, or set {path} in merge.model"
            )


def _flatten(config: Mapping[str, Any], above: str) -> Iterator[tuple[str, Any]]:
    for key, value in config.items():
        path = above + str(key).replace("/", ".").lstrip("+-").replace("-", "_")  # as commands spell their options
        yield path, value
        if isinstance(value, Mapping):
            yield from _flatten(value, f"{path}.")

"""The optimizer that a task configures itself, such as a LightningModule's, expressed as settings."""

from __future__ import annotations

import glob
import inspect
import json
from collections.abc import Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Any

from torch import Tensor, nn, optim

from ripieno.trainers.errors import OptimizerInvalid
from ripieno.trainers.model_execution_options import CONFIGURED
from ripieno.trainers.optimizing.optimizer_construction import (
    GROUPS,
    MATCH,
    NAME,
    OPTIMIZERS,
    get_signature,
    make_optimizer,
    resolve_class,
    resolve_group_options,
)
from ripieno.trainers.tasks.configured_optimizer import Configured, Length, get_base_lr

if TYPE_CHECKING:
    from ripieno.trainers.tasks.task_base_class import Task

SCHEDULER_KEYS = frozenset(("initial_lr", "max_lr", "min_lr", "max_momentum", "base_momentum"))
"""The keys that torch's schedulers add to a parameter group."""


def resolve_optimizer(task: Task, model: nn.Module, settings: Mapping[str, Any]) -> Mapping[str, Any]:
    """Return the settings, with the name `configure_optimizers` replaced by its result. Raises OptimizerInvalid."""
    if settings[NAME] != CONFIGURED:
        return settings
    if (configured := task._configure_optimizers(model, Length())) is None:
        raise OptimizerInvalid(CONFIGURED, "it returns no optimizer")
    return describe_optimizer(configured, model, settings)


def describe_optimizer(configured: Configured, model: nn.Module, changes: Mapping[str, Any]) -> dict[str, Any]:
    """Return the settings from which `make_optimizer` builds the same optimizer.

    Args:
        changes: Options that replace those of the main group. A new `lr` scales the rates of all groups alike.

    Raises:
        OptimizerInvalid: No settings give this optimizer.
    """
    optimizer, kind = configured.optimizer, type(configured.optimizer)
    names = {id(p): name for name, p in model.named_parameters()}
    groups = {id(p): group for group in optimizer.param_groups for p in group["params"] if p.requires_grad}
    if not groups.keys() <= names.keys():
        raise OptimizerInvalid(CONFIGURED, f"{kind.__name__} has a tensor that is not a parameter of the module")
    if optimizer._optimizer_step_pre_hooks or optimizer._optimizer_step_post_hooks:
        raise OptimizerInvalid(CONFIGURED, f"{kind.__name__} has step hooks, which are not supported")
    is_built_in = kind in OPTIMIZERS.values()
    name = kind.__name__.lower() if is_built_in else f"{kind.__module__}:{kind.__qualname__}"
    signature = _list_options(resolve_class(name))

    def read_options(group: Mapping[str, Any]) -> dict[str, Any]:
        keys = signature.keys() & group.keys() if is_built_in else group.keys() - SCHEDULER_KEYS
        options = {key: group[key] for key in sorted(keys - {"params", "param_names", NAME})}
        return {key: _encode(kind, key, value) for key, value in (options | {"lr": get_base_lr(group)}).items()}

    attributes = {} if is_built_in else _list_plain_attributes(optimizer)
    main = read_options(configured.main_group)
    if not main["lr"] > 0:
        raise OptimizerInvalid(CONFIGURED, f"{kind.__name__} has no positive learning rate")
    fixed = read_options(optimizer.defaults | {"lr": main["lr"]})  # the constructor sets what it has no option for
    main = fixed | {key: value for key, value in main.items() if key in signature}
    given = {key: value for key, value in (attributes | main).items() if key in signature}
    settings: dict[str, Any] = {NAME: name, "lr": main["lr"]}
    settings |= {key: value for key, value in given.items() if value != _to_lists(signature[key].default)}
    own = {
        id(group): {key: value for key, value in read_options(group).items() if main.get(key, ...) != value}
        for group in optimizer.param_groups
    }
    trained = {name: p for name, p in model.named_parameters() if id(p) in groups}
    if patterns := [*_list_groups({name: own[id(groups[id(p)])] for name, p in trained.items()})]:
        settings[GROUPS] = patterns
    _require_same(configured, settings, trained)
    if "lr" in changes:
        scale = changes["lr"] / settings["lr"]
        for group in (group for group in patterns if "lr" in group):
            group["lr"] *= scale
    return {**settings, **{key: value for key, value in changes.items() if key != NAME}}


def _list_options(kind: type) -> dict[str, inspect.Parameter]:
    """Return a constructor's named parameters, with those of the base classes that get its `**kwargs`."""
    options: dict[str, inspect.Parameter] = {}
    for base in kind.__mro__[: kind.__mro__.index(optim.Optimizer)]:
        own = {name: found for name, found in get_signature(base).items() if found.kind is not found.VAR_KEYWORD}
        options = own | options
        if len(own) == len(get_signature(base)):
            break
    return options


def _to_lists(value: Any) -> Any:
    if isinstance(value, Tensor) and value.numel() == 1:
        return value.item()
    return [*map(_to_lists, value)] if isinstance(value, list | tuple) else value


def _encode(kind: type, option: str, value: Any) -> Any:
    try:
        return json.loads(json.dumps(_to_lists(value), allow_nan=False))
    except TypeError, ValueError:
        problem = f"{kind.__name__} has {option}={value!r}, which a spec cannot store"
        raise OptimizerInvalid(CONFIGURED, problem) from None


def _list_plain_attributes(optimizer: optim.Optimizer) -> dict[str, Any]:
    """Return the numbers and strings that a class keeps outside its parameter groups."""
    values = {key: _to_lists(value) for key, value in vars(optimizer).items() if not key.startswith("_")}
    return {
        key: value
        for key, value in values.items()
        if all(isinstance(item, int | float | str | None) for item in (value if isinstance(value, list) else [value]))
    }


def _list_groups(options: Mapping[str, Mapping[str, Any]]) -> Iterator[dict[str, Any]]:
    """Yield groups that give each parameter its options, with the widest patterns that match no other parameter."""
    kinds: dict[str, set[str]] = {}
    for name, own in options.items():
        for pattern in _list_patterns(name):
            kinds.setdefault(pattern, set()).add(json.dumps(own))
    chosen: set[str] = set()
    for name, own in options.items():
        if own and chosen.isdisjoint(patterns := _list_patterns(name)):
            chosen.add(pattern := next(pattern for pattern in patterns if len(kinds[pattern]) == 1))
            yield {MATCH: pattern, **own}


def _list_patterns(name: str) -> Sequence[str]:
    parts = glob.escape(name).split(".")
    wide = ((f"*.{'.'.join(parts[-count:])}", f"{'.'.join(parts[:count])}.*") for count in range(1, len(parts)))
    return [*(pattern for pair in wide for pattern in pair), ".".join(parts)]


def _require_same(configured: Configured, settings: Mapping[str, Any], trained: Mapping[str, nn.Parameter]) -> None:
    """Raise OptimizerInvalid unless the settings give the optimizer's own options to every parameter."""
    optimizer = configured.optimizer
    rebuilt = make_optimizer(settings, [*trained.values()], resolve_group_options(settings, [*trained]))
    theirs = {id(p): group for group in optimizer.param_groups for p in group["params"]}
    pairs = {
        (id(ours), id(theirs[id(p)])): (ours, theirs[id(p)]) for ours in rebuilt.param_groups for p in ours["params"]
    }
    attributes = _list_plain_attributes(rebuilt)
    differing = {key for key, value in _list_plain_attributes(optimizer).items() if attributes.get(key) != value}
    for ours, group in pairs.values():
        expected = {**group, "lr": get_base_lr(group)}
        differing |= {key for key in optimizer.defaults if _to_lists(ours.get(key)) != _to_lists(expected.get(key))}
    if differing:
        problem = f"{type(optimizer).__name__} does not get the same {min(differing)} from its constructor's options"
        raise OptimizerInvalid(CONFIGURED, problem)

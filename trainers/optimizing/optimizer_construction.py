"""Construction of optimizers by name, and export and import of their state as tensors."""

from __future__ import annotations

import inspect
from collections.abc import Mapping, Sequence
from difflib import get_close_matches
from fnmatch import fnmatchcase
from functools import cache
from itertools import product
from typing import Any

import torch
from torch import Tensor, nn, optim

from ripieno.trainers.errors import OptimizerInvalid, WeightsMismatch, describe_unmatched_pattern, suggest_name
from ripieno.trainers.optimizing.direct_steps import step_directly
from ripieno.trainers.optimizing.optimizer_state_serialization import (
    BASELINE,
    OWN,
    STATE,
    STRUCTURE,
    export_state_dicts,
    has_baseline,
    load_state_dicts,
    record_baseline,
)
from ripieno.trainers.optimizing.yogi import Yogi
from ripieno.trainers.tasks.class_import_by_name import PATH_SEPARATOR, ImportPathError, import_object
from ripieno.trainers.tensors.device_transfer import copy_to_device, copy_to_host
from ripieno.trainers.tensors.safetensors_encoding import Tensors

OPTIMIZERS: Mapping[str, type[optim.Optimizer]] = {
    name.lower(): value
    for name, value in {**vars(optim), "Yogi": Yogi}.items()
    if isinstance(value, type) and issubclass(value, optim.Optimizer) and value is not optim.Optimizer
}
"""Built-in optimizer classes by lowercase name."""

UNSUPPORTED: Mapping[str, str] = {
    "lbfgs": "the optimizer needs a closure that re-evaluates the loss, but Ripieno gives each step only one gradient",
    "sparseadam": "the optimizer needs sparse gradients, but Ripieno's gradients are dense",
}
"""Reasons why some built-in optimizers are unsupported."""


NAME, GROUPS, MATCH = "name", "groups", "match"
"""Keys of the settings. `groups` is [{"match": parameter name pattern, options…}, …]. A group with a `name` gets its
own optimizer, which inherits no options."""


HOST_STATE = frozenset(("step", "mu_product"))
"""The scalars that torch's optimizers keep on the CPU, unless they are fused or capturable."""

TYPO_SIMILARITY = 0.87
"""Similarity to a named option, from 0 to 1, above which an unnamed one counts as a typo."""


def is_custom(settings: Mapping[str, Any]) -> bool:
    """Return whether the main optimizer, or that of a group, is named by its import path."""
    return any(PATH_SEPARATOR in group.get(NAME, "") for group in (settings, *settings.get(GROUPS, ())))


def step_once(optimizer: optim.Optimizer) -> None:
    """Take a step without gradient tracking, which a custom class may not turn off itself."""
    with torch.set_grad_enabled(bool(optimizer.defaults.get("differentiable"))):
        if not step_directly(optimizer):
            optimizer.step()


def resolve_group_options(settings: Mapping[str, Any], names: Sequence[str]) -> Sequence[Mapping[str, Any]]:
    """Return each parameter's options from all groups that match it, given the names of all parameters.

    Raises:
        OptimizerInvalid: A pattern matches nothing, or two groups give one parameter different values of an option.
    """
    found: list[dict[str, Any]] = [{} for _ in names]
    set_by: dict[tuple[int, str], str] = {}
    for group in settings.get(GROUPS, ()):
        pattern = group[MATCH]
        matched = [number for number, name in enumerate(names) if fnmatchcase(name, pattern)]
        if not matched:
            raise OptimizerInvalid(settings[NAME], describe_unmatched_pattern(pattern, names))
        options = {NAME: group[NAME], **extract_options(group)} if NAME in group else extract_options(group)
        for number, (option, value) in product(matched, options.items()):
            other = set_by.setdefault((number, option), pattern)
            if (earlier := found[number].setdefault(option, value)) != value:
                raise OptimizerInvalid(
                    settings[NAME],
                    f"parameter {names[number]} matches the groups {other!r} and {pattern!r}, which set {option} to "
                    f"{earlier!r} and {value!r}; narrow one pattern",
                )
    return found


def set_options(optimizer: optim.Optimizer, options: Mapping[str, Any]) -> None:
    """Set options for the next steps. A group keeps its overrides, and its own lr is scaled proportionally."""
    for group in optimizer.param_groups:
        overrides = group.get(OWN, {})
        changed = {name: value for name, value in options.items() if name not in overrides}
        baseline = group.get(BASELINE)
        base_lr = overrides.get("lr") if baseline is None else baseline.constructed.get("lr")
        if "lr" in options and base_lr is not None and ("lr" in overrides or base_lr != optimizer.defaults["lr"]):
            changed["lr"] = base_lr * (options["lr"] / optimizer.defaults["lr"])
        if baseline is not None:  # the optimizer may adapt an option itself, as long as no schedule changes it
            changed = {
                name: value
                for name, value in changed.items()
                if name in baseline.scheduled or value != baseline.constructed.get(name)
            }
            baseline.scheduled.update(changed)
        group.update(changed)


def make_optimizer(
    settings: Mapping[str, Any], parameters: Sequence[nn.Parameter], overrides: Sequence[Mapping[str, Any]] = ()
) -> optim.Optimizer:
    """Create a torch optimizer. See `check_optimizer` for the settings and errors.

    Args:
        overrides: Per-parameter options from `resolve_group_options`. Empty ignores groups.

    Cost: 0.1 ms.
    """
    if not any(overrides):
        return _instantiate(settings, parameters)
    separate = [group for group in _make_param_groups(parameters, overrides) if NAME in group[OWN]]
    others = [group for group in _make_param_groups(parameters, overrides) if NAME not in group[OWN]]
    members = [_instantiate(group[OWN], group["params"]) for group in separate]
    if not separate:
        return _instantiate(settings, others)
    return CombinedOptimizer([_instantiate(settings, others or [{"params": []}]), *members])


class CombinedOptimizer(optim.Optimizer):
    """Several optimizers over disjoint parameters, presented as one. Built-in ones share its `state`.

    A schedule controls the first optimizer's options, and only the learning rate of the others.
    """

    def __init__(self, members: Sequence[optim.Optimizer]) -> None:
        for member in members[1:]:
            for group in member.param_groups:
                group[OWN] = {name: value for name, value in group.items() if name not in ("params", BASELINE)}
        groups = [group for member in members for group in member.param_groups]
        super().__init__([{"params": group["params"]} for group in groups], members[0].defaults)
        self.members, self.param_groups = list(members), groups  # the members' own dictionaries
        custom = any(map(has_baseline, members))
        for member in members:
            if custom:
                record_baseline(member)
            else:
                self.state.update(member.state)
                member.state = self.state

    def step(self, closure: object = None) -> None:  # type: ignore[override]
        for member in self.members:
            step_once(member)


def list_members(optimizer: optim.Optimizer) -> list[optim.Optimizer]:
    """Return the parts of a `CombinedOptimizer`, or else the optimizer itself."""
    return optimizer.members if isinstance(optimizer, CombinedOptimizer) else [optimizer]


def export_optimizer_state(
    optimizer: optim.Optimizer, parameters: Mapping[int, nn.Parameter], *, to_cpu: bool = True
) -> dict[str, Tensor]:
    """Export optimizer state as tensors named "state.<number>.<key>"; for a custom class see `state_dict`.

    Args:
        parameters: The optimizer's parameters by number.
        to_cpu: False leaves the tensors on their device. Tensors that stay on their device are not copied.

    Raises:
        OptimizerInvalid: The state contains a value that cannot be stored.
    """
    if has_baseline(optimizer):
        state = export_state_dicts(list_members(optimizer), parameters)
    else:
        state = {
            f"{STATE}{number}.{key}": value
            for number, parameter in parameters.items()
            for key, value in optimizer.state.get(parameter, {}).items()
            if value is not None
        }
    return copy_to_host(state) if to_cpu else state


@cache
def parse_state_name(name: str) -> tuple[int, str]:
    """Parse a state tensor's name into the parameter number and the state key."""
    _, number, key = name.split(".", 2)
    return int(number), key


def load_optimizer_state(optimizer: optim.Optimizer, parameters: Mapping[int, nn.Parameter], state: Tensors) -> None:
    """Copy state from `export_optimizer_state` into an optimizer of the same class. Raises WeightsMismatch.

    As in `load_state_dict`, tensors move to their parameter's device, and `step` stays on the CPU unless the optimizer
    is fused or capturable.
    """
    members = list_members(optimizer)
    if STRUCTURE in state:
        load_state_dicts(members, parameters, state)
        optimizer.param_groups = [group for member in members for group in member.param_groups]
        return
    require_known_parameters(state, len(parameters))
    owners = {id(p): member for member in members for group in member.param_groups for p in group["params"]}
    step_on_device = bool(optimizer.defaults.get("fused") or optimizer.defaults.get("capturable"))
    for name, tensor in state.items():
        number, key = parse_state_name(name)
        parameter = parameters[number]
        device = torch.device("cpu") if key in HOST_STATE and not step_on_device else parameter.device
        owners[id(parameter)].state[parameter][key] = copy_to_device(tensor, device)


def require_known_parameters(state: Tensors, count: int) -> None:
    """Raise WeightsMismatch unless every tensor belongs to one of `count` parameters."""
    if unknown := [name for name in state if name.startswith(STRUCTURE) or parse_state_name(name)[0] >= count]:
        raise WeightsMismatch("the optimizer's state", f"{count} parameters", ", ".join(unknown))


def _instantiate(settings: Mapping[str, Any], parameters: Any) -> optim.Optimizer:
    """Instantiate the optimizer class on parameters or parameter groups. Raises OptimizerInvalid."""
    name, options = settings[NAME], extract_options(settings)
    kind = resolve_class(name)
    signature = get_signature(kind)
    named = {option for option, found in signature.items() if found.kind is not found.VAR_KEYWORD} - {"params"}
    takes_any = any(found.kind is found.VAR_KEYWORD for found in signature.values())
    for option in sorted(options.keys() - named):
        if not takes_any or get_close_matches(option, named, 1, TYPO_SIMILARITY):  # **kwargs would swallow a typo
            raise OptimizerInvalid(name, f"has no option {option!r}{suggest_name(option, named)}")
    try:
        optimizer: optim.Optimizer = kind(parameters, **options)
    except Exception as error:  # torch validates few of its options
        if PATH_SEPARATOR in name and isinstance(parameters[0], Tensor):  # some classes accept only groups
            return _instantiate(settings, [{"params": parameters}])
        raise OptimizerInvalid(name, f"invalid options: {error}") from error
    if PATH_SEPARATOR in name:
        optimizer.defaults.setdefault("lr", options.get("lr", 1.0))  # `set_options` needs a base rate
        record_baseline(optimizer)
    return optimizer


@cache
def get_signature(kind: Any) -> Mapping[str, inspect.Parameter]:
    """Return the parameters of a class's constructor."""
    return inspect.signature(kind).parameters


def resolve_class(given: str) -> Any:
    """Resolve an optimizer name to its class. Raises OptimizerInvalid."""
    name = given.lower()
    if PATH_SEPARATOR in given:
        try:
            found = import_object(given)
        except ImportPathError as error:
            raise OptimizerInvalid(given, str(error)) from error
        if not (isinstance(found, type) and issubclass(found, optim.Optimizer)):
            raise OptimizerInvalid(given, "is not a subclass of torch.optim.Optimizer")
        return found
    if name in UNSUPPORTED:
        raise OptimizerInvalid(
            given, f"is not supported: {UNSUPPORTED[name]}. Supported: {', '.join(_list_supported())}"
        )
    if name not in OPTIMIZERS:
        description = f"torch.optim has no such optimizer{suggest_name(name, _list_supported())}"
        raise OptimizerInvalid(given, f"{description}, or package.module:Class")
    return OPTIMIZERS[name]


def extract_options(settings: Mapping[str, Any]) -> dict[str, Any]:
    """Return the constructor options in the settings, with lists as tuples."""
    return {
        name: tuple(value) if isinstance(value, list) else value
        for name, value in settings.items()
        if name not in (NAME, GROUPS, MATCH)
    }


def _make_param_groups(parameters: Sequence[nn.Parameter], extra: Sequence[Mapping[str, Any]]) -> list[dict[str, Any]]:
    """Build torch parameter groups, with the group without overrides first."""
    groups: list[dict[str, Any]] = []
    for parameter, options in sorted(zip(parameters, extra, strict=True), key=lambda pair: bool(pair[1])):
        group = next((group for group in groups if group[OWN] == options), None)
        if group is None:
            group = {"params": [], OWN: options, **options}
            groups.append(group)
        group["params"].append(parameter)
    return groups


def _list_supported() -> list[str]:
    return sorted(OPTIMIZERS.keys() - UNSUPPORTED.keys())

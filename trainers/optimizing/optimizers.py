"""Optimizers by name, torch's and the user's own, and what they remember as a value."""

from __future__ import annotations

import inspect
import sys
from collections.abc import Mapping, Sequence
from fnmatch import fnmatchcase
from functools import cache
from typing import Any

import torch
from torch import Tensor, nn, optim

from trainers.errors import OptimizerInvalid, did_you_mean, none_called
from trainers.numbers.tensors import Tensors
from trainers.optimizing.yogi import Yogi
from trainers.tasks.imports import BETWEEN, NotThere, imported

STATE = "state."

OPTIMIZERS: Mapping[str, type[optim.Optimizer]] = {
    name.lower(): value
    for name, value in {**vars(optim), "Yogi": Yogi}.items()
    if isinstance(value, type) and issubclass(value, optim.Optimizer) and value is not optim.Optimizer
}
"""By lower-case name."""

REFUSED: Mapping[str, str] = {
    "lbfgs": "its step evaluates the loss again and again, and here a step sees one gradient only",
    "sparseadam": "it takes sparse gradients only, and here they are dense",
}
"""Why some of them cannot work."""


NAME, GROUPS, MATCH = "name", "groups", "match"
"""Of the settings: options of some parameters, [{"match": pattern of their names, …}, …]. With a name, such a group has
an optimizer of its own, and no options but these."""

OWN = "own"
"""In a group of torch's: those options, which nobody changes."""


def check_optimizer(settings: Mapping[str, Any]) -> None:
    """Tries an optimizer on two tiny parameters; whether it suits a model shows when it meets one (Muon: 2-D only).

    settings: {"name": a class of torch.optim, in any case, or package.module:Class, further keys: options of the
        class}; JSON values, lists stand for tuples.
    Raises:
        OptimizerInvalid: unknown or refused name, unknown option, a value that the class does not take, or a class
            whose steps go by more than the tensors in its state.
    Cost: 0.3 ms.
    """
    for group in settings.get(GROUPS, ()):
        if NAME in group and "lr" not in group:
            raise OptimizerInvalid(group[NAME], "needs an lr of its own, as it has none of the others' options")
        whole = group if NAME in group else {**settings, **group}
        check_optimizer({name: value for name, value in whole.items() if name not in (GROUPS, MATCH)})
    stepped = _tried(settings, parted=False)
    if BETWEEN in settings[NAME] and not all(map(torch.equal, stepped, _tried(settings, parted=True))):
        told = "remembers something outside of its `state`, where nobody can keep it: a step after a resume is another"
        raise OptimizerInvalid(settings[NAME], told)


def _tried(settings: Mapping[str, Any], *, parted: bool) -> Sequence[Tensor]:
    """Two tiny parameters after some steps; parted: each by an optimizer of its own, which takes over what the one
    before it remembered."""
    parameters = dict(enumerate(nn.Parameter(torch.zeros(2, 2)) for _ in range(2)))
    optimizer = make_optimizer(settings, list(parameters.values()))
    for number in range(3 if BETWEEN in settings[NAME] else 1):
        for parameter in parameters.values():
            parameter.grad = torch.full_like(parameter, number)
        try:
            step_once(optimizer)
        except Exception as error:  # differentiable, capturable, betas: []
            raise OptimizerInvalid(settings[NAME], f"cannot step with these options: {error}") from error
        _require_tensors(settings, optimizer)
        if parted:
            memory = memory_of(optimizer, parameters)
            optimizer = make_optimizer(settings, list(parameters.values()))
            remember(optimizer, parameters, memory)
    return [parameter.detach() for parameter in parameters.values()]


def _require_tensors(settings: Mapping[str, Any], optimizer: optim.Optimizer) -> None:
    """Raises OptimizerInvalid."""
    for state in optimizer.state.values():
        for key, value in state.items():
            if not (value is None or isinstance(value, Tensor)):
                told = (
                    f"keeps {key!r} in its `state` as {type(value).__name__}, and only tensors are kept between steps"
                )
                raise OptimizerInvalid(settings[NAME], told)


def step_once(optimizer: optim.Optimizer) -> None:
    """`optimizer.step()` as the class has it: what torch puts around it imports its compiler, for as long as torch."""
    with torch.set_grad_enabled(bool(optimizer.defaults.get("differentiable"))):
        inspect.unwrap(type(optimizer).step)(optimizer)


def own_options(settings: Mapping[str, Any], names: Sequence[str]) -> Sequence[Mapping[str, Any]]:
    """Of each of a model's parameters the options that its group gives it. names: of all of them.

    Raises:
        OptimizerInvalid: a pattern matches nothing, or two match one parameter.
    """
    found: list[Mapping[str, Any]] = [{} for _ in names]
    by: dict[str, str] = {}
    for group in settings.get(GROUPS, ()):
        pattern = group[MATCH]
        matched = [number for number, name in enumerate(names) if fnmatchcase(name, pattern)]
        if not matched:
            raise OptimizerInvalid(settings["name"], none_called(pattern, names))
        for number in matched:
            if (other := by.setdefault(names[number], pattern)) != pattern:
                told = f"{names[number]} is in two groups, {other!r} and {pattern!r}. Let one of them match less"
                raise OptimizerInvalid(settings["name"], told)
            found[number] = {NAME: group[NAME], **_as_torch(group)} if NAME in group else _as_torch(group)
    return found


def set_options(optimizer: optim.Optimizer, options: Mapping[str, Any]) -> None:
    """For the steps to come. What a group has of its own stays; its learning rate changes in proportion."""
    for group in optimizer.param_groups:
        own = group.get(OWN, {})
        group.update({name: value for name, value in options.items() if name not in own})
        if "lr" in own and "lr" in options:
            group["lr"] = own["lr"] * (options["lr"] / optimizer.defaults["lr"])


def make_optimizer(
    settings: Mapping[str, Any], parameters: Sequence[nn.Parameter], own: Sequence[Mapping[str, Any]] = ()
) -> optim.Optimizer:
    """A live optimizer of torch over these parameters, for steps that nobody has to resume. Cost: 0.1 ms.

    settings, and what is raised: see `check_optimizer`. own: see `own_options`; (): groups do not matter here.
    """
    keep_compiler_out()
    if not any(own):
        return _made(settings, parameters)
    apart = [group for group in _grouped(parameters, own) if NAME in group[OWN]]
    others = [group for group in _grouped(parameters, own) if NAME not in group[OWN]]
    main = _made(settings, others or [{"params": []}])
    return Together([main, *(_made(group[OWN], group["params"]) for group in apart)]) if apart else main


class Together(optim.Optimizer):
    """Optimizers of different parameters as one: their state and their groups are its own.

    What is said to the first one's options, as a schedule does, changes of the others' only the learning rate.
    """

    def __init__(self, members: Sequence[optim.Optimizer]) -> None:
        for member in members[1:]:
            for group in member.param_groups:
                group[OWN] = {name: value for name, value in group.items() if name != "params"}
        super().__init__([group for member in members for group in member.param_groups], members[0].defaults)
        self._members = members
        for member in members:
            member.state = self.state

    def step(self, closure: object = None) -> None:  # type: ignore[override]
        for member in self._members:
            step_once(member)


def memory_of(
    optimizer: optim.Optimizer, parameters: Mapping[int, nn.Parameter], *, to_cpu: bool = True
) -> dict[str, Tensor]:
    """What it remembers, as a value: tensors named "state.<number>.<torch's name>". On the CPU, the very tensors, not
    copied. None is left out, as torch's optimizers make it again.

    parameters: those it steps, by their number. to_cpu: False leaves the tensors on their device.
    """
    memory = {}
    for number, parameter in parameters.items():
        for key, value in optimizer.state.get(parameter, {}).items():
            if value is not None:
                assert isinstance(value, Tensor), f"{key} of {type(optimizer).__name__} is no tensor"
                memory[f"{STATE}{number}.{key}"] = value.cpu() if to_cpu else value
    return memory


def owner_of(name: str) -> tuple[int, str]:
    """The parameter's number and torch's name, from the name of a tensor of such a value."""
    _, number, key = name.split(".", 2)
    return int(number), key


def remember(optimizer: optim.Optimizer, parameters: Mapping[int, nn.Parameter], memory: Tensors) -> None:
    """Takes over what another of its class remembered of these parameters, by copying; parameters: as above.

    A count of steps stays on the CPU unless the optimizer is fused or capturable, all else goes where its parameter is,
    as torch's own load_state_dict has it.
    """
    counts_there = bool(optimizer.defaults.get("fused") or optimizer.defaults.get("capturable"))
    for name, tensor in memory.items():
        number, key = owner_of(name)
        device = "cpu" if key == "step" and not counts_there else parameters[number].device
        optimizer.state[parameters[number]][key] = tensor.to(device, copy=True)


def keep_compiler_out() -> None:
    """The first optimizer of a process imports torch's compiler, for 2 s, only to tell it to leave optimizers alone.

    Where it is not there, nobody compiles them. Sets what torch/_compile.py would, and looks up before it imports.
    """
    if "torch._dynamo" not in sys.modules:
        for name in ("add_param_group", "zero_grad", "state_dict", "load_state_dict"):
            method = inspect.unwrap(getattr(optim.Optimizer, name))
            vars(method).setdefault("__dynamo_disable", method)


def _made(settings: Mapping[str, Any], parameters: Any) -> optim.Optimizer:
    """parameters: as torch takes them. Raises OptimizerInvalid."""
    given, chosen, options = settings[NAME], _class_of(settings[NAME]), _as_torch(settings)
    accepted = _parameters_of(chosen)
    allowed = accepted.keys() - {"params"}
    for option in options:
        if option not in allowed and not any(found.kind is found.VAR_KEYWORD for found in accepted.values()):
            raise OptimizerInvalid(given, f"has no option {option!r}{did_you_mean(option, allowed)}")
    try:
        optimizer: optim.Optimizer = chosen(parameters, **options)
    except Exception as error:  # torch checks few of its options
        raise OptimizerInvalid(given, f"does not take these options: {error}") from error
    return optimizer


@cache
def _parameters_of(chosen: Any) -> Mapping[str, inspect.Parameter]:
    """Of a class's constructor. Cost: 0.2 ms, once."""
    return inspect.signature(chosen).parameters


def _class_of(given: str) -> Any:
    """Raises OptimizerInvalid."""
    name = given.lower()
    if BETWEEN in given:
        try:
            found = imported(given)
        except NotThere as error:
            raise OptimizerInvalid(given, str(error)) from error
        if not (isinstance(found, type) and issubclass(found, optim.Optimizer)):
            raise OptimizerInvalid(given, "is no subclass of torch.optim.Optimizer")
        return found
    if name in REFUSED:
        raise OptimizerInvalid(given, f"cannot be used: {REFUSED[name]}. Allowed: {', '.join(_allowed())}")
    if name not in OPTIMIZERS:
        told = f"torch.optim has no such optimizer{did_you_mean(name, _allowed())}"
        raise OptimizerInvalid(given, f"{told}, or package.module:Class")
    return OPTIMIZERS[name]


def _as_torch(settings: Mapping[str, Any]) -> dict[str, Any]:
    """The options alone."""
    return {
        name: tuple(value) if isinstance(value, list) else value
        for name, value in settings.items()
        if name not in (NAME, GROUPS, MATCH)
    }


def _grouped(parameters: Sequence[nn.Parameter], own: Sequence[Mapping[str, Any]]) -> list[dict[str, Any]]:
    """As torch takes groups, those without options of their own first."""
    groups: list[dict[str, Any]] = []
    for parameter, options in sorted(zip(parameters, own, strict=True), key=lambda pair: bool(pair[1])):
        group = next((group for group in groups if group[OWN] == options), None)
        if group is None:
            group = {"params": [], OWN: options, **options}
            groups.append(group)
        group["params"].append(parameter)
    return groups


def _allowed() -> list[str]:
    return sorted(OPTIMIZERS.keys() - REFUSED.keys())

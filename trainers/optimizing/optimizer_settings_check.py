"""Validation of optimizer settings by taking steps on tiny parameters."""

from __future__ import annotations

import inspect
import re
from collections.abc import Mapping, Sequence
from typing import Any

import torch
from torch import Tensor, nn, optim

from ripieno.trainers.errors import OptimizerInvalid, suggest_name
from ripieno.trainers.optimizing.optimizer_construction import (
    GROUPS,
    MATCH,
    NAME,
    export_optimizer_state,
    extract_options,
    get_signature,
    load_optimizer_state,
    make_optimizer,
    resolve_class,
    step_once,
)
from ripieno.trainers.tasks.class_import_by_name import PATH_SEPARATOR

PROBE_STEPS = 20
"""Steps over which a custom optimizer must resume exactly."""

NO_LEARNING_RATE = "has no learning rate, but a spec always sets lr. Write a subclass whose constructor takes lr"

WRAPS = "wraps another optimizer. Write a subclass that creates the inner optimizer itself"
UNSUPPORTED_ARGUMENTS = {"model": "takes a model instead of parameters", "optimizer": WRAPS, "base_optimizer": WRAPS}
"""Reasons for rejecting a class, by the name of a required argument of its constructor."""


def check_optimizer(settings: Mapping[str, Any]) -> None:
    """Try an optimizer on two small matrices. Constraints on the model (Muon: 2-D only) are checked later.

    Args:
        settings: {"name": a torch.optim class in any case, or package.module:Class, and the class's options}. Values
            are JSON; lists become tuples.

    Raises:
        OptimizerInvalid: The name or an option is unknown, unsupported or invalid, or a custom class does not resume
            exactly from its `state_dict()`.

    Cost: 0.3 ms per group for a built-in class, about 30 ms for a custom one.
    """
    main = {key: value for key, value in settings.items() if key != GROUPS}
    overrides = []
    for group in settings.get(GROUPS, ()):
        if NAME not in group:
            overrides.append(extract_options(group))
        elif "lr" in group:
            check_optimizer({key: value for key, value in group.items() if key != MATCH})
        else:
            raise OptimizerInvalid(
                group[NAME],
                "the parameter group that uses this optimizer has no lr. Set lr in that group, because a group with "
                "its own optimizer inherits no options",
            )
    if PATH_SEPARATOR not in main[NAME]:
        for options in (*overrides, {}):
            _take_steps({**main, **options}, (), steps=1)
        return
    _check_interface(main[NAME])
    _reject_dropped_options(main)
    every_option = {key: value for options in overrides for key, value in options.items()}
    for options in [{**every_option, **options} for options in overrides] or [{}]:  # as if all groups overlapped
        _check_resume({**main, **options}, options)
    for options in overrides:
        for option in options:
            _check_group_option(main, {**every_option, **options}, option)


def _check_interface(name: str) -> None:
    kind = resolve_class(name)
    for argument in get_signature(kind).values():
        if argument.default is argument.empty and argument.name in UNSUPPORTED_ARGUMENTS:
            raise OptimizerInvalid(name, f"is not supported: it {UNSUPPORTED_ARGUMENTS[argument.name]}")
    _, *arguments = inspect.signature(kind.step).parameters.values()
    if any(arg.default is arg.empty and arg.kind is arg.POSITIONAL_OR_KEYWORD for arg in arguments):
        raise OptimizerInvalid(
            name,
            f"is not supported: the optimizer's step() needs `{arguments[0].name}`, but Ripieno calls step() "
            "without arguments. Use another optimizer",
        )
    if callable(getattr(kind, "eval", None)):
        reason = (
            "the optimizer has an eval() method that swaps in separate weights for evaluation. Ripieno never calls "
            "that method, so it would evaluate and save the wrong weights"
        )
        raise OptimizerInvalid(name, f"is not supported: {reason}. To average weights, use train.average")


def _reject_dropped_options(settings: Mapping[str, Any]) -> None:
    """Reject options that go to `**kwargs` of a constructor that never uses them."""
    name, kind = settings[NAME], resolve_class(settings[NAME])
    try:
        constructor = inspect.getsource(kind.__init__)
    except OSError, TypeError:
        return
    signature = get_signature(kind)
    named = {option for option, found in signature.items() if found.kind is not found.VAR_KEYWORD}
    drops_kwargs = any(len(re.findall(rf"\b({rest}|locals)\b", constructor)) == 1 for rest in signature.keys() - named)
    if drops_kwargs and (unknown := sorted(extract_options(settings).keys() - named - {"lr"})):
        raise OptimizerInvalid(name, f"has no option {unknown[0]!r}{suggest_name(unknown[0], named - {'params'})}")


def _check_group_option(settings: Mapping[str, Any], group: Mapping[str, Any], option: str) -> None:
    """Reject an option that, set for one of two matrices, acts as if it were set for neither or for both."""
    others = {key: value for key, value in group.items() if key != option}

    def train(first: Mapping[str, Any], second: Mapping[str, Any]) -> tuple[Tensor, optim.Optimizer]:
        groups = [first, {**second, "ripieno_probe": True}]  # always two groups
        return _take_steps({**settings, **first}, groups, PROBE_STEPS, slope=1.0)

    try:
        (neither, plain), (one, _), (both, _) = train(others, others), train(others, group), train(group, group)
    except OptimizerInvalid:  # every group needs the option
        return
    if any(map(_same_bits, neither.chunk(2), both.chunk(2))):  # the option showed no effect on some matrix
        is_shared = _same_bits(neither, one) and option in vars(plain) and option not in plain.param_groups[0]
    else:
        is_shared = _same_bits(one, neither) or _same_bits(one, both)
    if is_shared:
        raise OptimizerInvalid(
            settings[NAME],
            (
                f"has one value of {option!r} for all parameters, so groups cannot override that option; set it "
                "outside `groups`"
            ),
        )


def _check_resume(settings: Mapping[str, Any], group: Mapping[str, Any]) -> None:
    """Raise OptimizerInvalid unless recreating the optimizer before every step changes nothing."""
    signature, overrides = get_signature(resolve_class(settings[NAME])), [group, group]
    is_lr_unnamed = "lr" in settings and "lr" not in signature
    if is_lr_unnamed and all(argument.kind is not argument.VAR_KEYWORD for argument in signature.values()):
        raise OptimizerInvalid(settings[NAME], NO_LEARNING_RATE)
    expected, uninterrupted = _take_steps(settings, overrides, PROBE_STEPS)
    if is_lr_unnamed and "lr" not in uninterrupted.param_groups[0]:
        raise OptimizerInvalid(settings[NAME], NO_LEARNING_RATE)
    actual, resumed = _take_steps(settings, overrides, PROBE_STEPS, resume=True)
    if _same_bits(actual, expected):
        return
    if not _same_bits(_take_steps(settings, overrides, PROBE_STEPS)[0], expected):
        reason = (
            "the optimizer draws random numbers, so different workers, or a replay of the run, would take different "
            "steps. Use another optimizer"
        )
        raise OptimizerInvalid(settings[NAME], f"is not supported: {reason}")
    lost = [
        f"self.{key}"
        for key, value in vars(uninterrupted).items()
        if isinstance(value, int | float) and value != getattr(resumed, key, None)
    ]
    where = f" ({', '.join(lost)})" if lost else ""
    raise OptimizerInvalid(
        settings[NAME],
        f"keeps state outside state_dict(){where}, so a resumed run would take "
        "different steps. Keep it in self.state or in the parameter groups",
    )


def _take_steps(
    settings: Mapping[str, Any],
    overrides: Sequence[Mapping[str, Any]],
    steps: int,
    *,
    resume: bool = False,
    slope: float = 0.0,
) -> tuple[Tensor, optim.Optimizer]:
    """Return the weights and the optimizer after some steps. With `resume`, each step uses a new optimizer.

    Args:
        overrides: The group options of each of the two matrices.
        slope: The mean of the random gradients. Adaptive learning rates grow only if it is not 0.
    """
    generator = torch.Generator().manual_seed(0)
    parameters = [
        nn.Parameter(torch.randn(shape, generator=generator)) for shape in ((4, 6), (6, 4))
    ]  # these shapes also fit optimizers that expect a LoRA pair
    numbered = dict(enumerate(parameters))
    optimizer, action = make_optimizer(settings, parameters, overrides), ""
    try:
        for step in range(steps):
            if resume and step:
                action = "state_dict() or load_state_dict()"
                state = export_optimizer_state(optimizer, numbered)
                optimizer = make_optimizer(settings, parameters, overrides)
                load_optimizer_state(optimizer, numbered, state)
            for parameter in parameters:
                parameter.grad = torch.randn(parameter.shape, generator=generator) + slope
            action = "step()"
            step_once(optimizer)
    except OptimizerInvalid as error:
        raise OptimizerInvalid(settings[NAME], error.problem) from error
    except Exception as error:  # from options such as `differentiable`, `capturable` or `betas: []`
        if "does not require grad" in str(error):
            reason = (
                "the optimizer's step() needs second derivatives, but Ripieno passes gradients without their "
                "autograd graph. Use another optimizer"
            )
            raise OptimizerInvalid(settings[NAME], f"is not supported: {reason}") from error
        raise OptimizerInvalid(settings[NAME], f"{action} failed with these options: {error}") from error
    return torch.cat([parameter.detach().flatten() for parameter in parameters]), optimizer


def _same_bits(first: Tensor, other: Tensor) -> bool:
    return torch.equal(first.view(torch.uint8), other.view(torch.uint8))

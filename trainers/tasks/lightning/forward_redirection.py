"""Redirection of a LightningModule's forward calls, so that its step methods evaluate an ensemble."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from typing import Any

import torch
from torch import nn

from ripieno.trainers.errors import PredictionsInvalid
from ripieno.trainers.tasks.ensemble_interface import EnsembleBase


class ObservedModule(nn.Module):
    """A wrapper whose hooks also see a step's `self.forward(x)` and `self.network(x)`."""

    def __init__(self, module: nn.Module) -> None:
        super().__init__()
        self.members = nn.ModuleList([module])
        self.training = module.training

    def forward(self, *args: Any, **kwargs: Any) -> Any:
        return self.members[0](*args, **kwargs)


def get_step_owner(model: nn.Module) -> Any:
    """Return the LightningModule whose step methods and hooks run for this model."""
    return get_step_owner(model.members[0]) if isinstance(model, EnsembleBase | ObservedModule) else model


@contextmanager
def redirect_forward(model: nn.Module, step: str) -> Iterator[None]:
    """Let `model` answer the forward calls of its step owner.

    A call of a submodule counts too, if that has all parameters and returns the same as the owner's `forward`.

    Raises:
        PredictionsInvalid: The step bypasses `forward`, and would therefore score only an ensemble's first member.
    """
    owner = get_step_owner(model)
    if owner is model:
        yield
        return
    only_records_inputs = step == "training_step" and not model.training
    redirection = _Redirection(
        model, owner, step, is_strict=isinstance(model, EnsembleBase) and not only_records_inputs
    )
    with ExitStack() as stack:
        for name, module in owner.named_modules():
            if _count_parameters(module):
                stack.enter_context(_replace_forward(module, partial(redirection.call, name, module.forward)))
        yield
    if redirection.is_strict and not redirection.calls:
        raise redirection.make_error("does not call forward")


class _Redirection:
    def __init__(self, model: nn.Module, owner: nn.Module, step: str, *, is_strict: bool) -> None:
        self.model = model
        self.owner = owner
        self.step = step
        self.is_strict = is_strict
        self.calls = 0
        self._is_inside = False

    def call(self, name: str, forward: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        """Stand in for the `forward` of the owner's submodule `name`, which is "" for the owner itself."""
        if self._is_inside:
            return forward(*args, **kwargs)
        self._is_inside = True
        try:
            if not name or self._equals_owner(name, args, kwargs):
                self.calls += 1
                return self.model(*args, **kwargs)
            if self.is_strict:
                raise self.make_error(f"calls self.{name}, which does not return the same as forward")
            return forward(*args, **kwargs)
        finally:
            self._is_inside = False

    def make_error(self, problem: str) -> PredictionsInvalid:
        return PredictionsInvalid(
            f"{type(self.owner).__name__}.{self.step} {problem}. An ensemble combines the outputs of forward, so "
            "define that method and get the step's predictions from self(inputs)"
        )

    def _equals_owner(self, name: str, args: Any, kwargs: Any) -> bool:
        module = self.owner.get_submodule(name)
        if _count_parameters(module) < _count_parameters(self.owner):
            return False
        with suppress(Exception), torch.no_grad():  # the owner may take other arguments, or have no `forward`
            torch.testing.assert_close(module(*args, **kwargs), self.owner(*args, **kwargs), equal_nan=True)
            return True
        return False


def _count_parameters(module: nn.Module) -> int:
    return len(list(module.parameters()))


def update_devices(model: Any) -> None:
    """Set the members' `device`, which Lightning does not update when a plain parent module moves."""
    for member in model.members if isinstance(model, EnsembleBase) else ():
        if isinstance(member, EnsembleBase):
            update_devices(member)
        elif member.device != model.weights.device:
            member.to(model.weights.device)


@contextmanager
def _replace_forward(module: nn.Module, forward: Callable[..., Any]) -> Iterator[None]:
    own = vars(module).get("forward")
    vars(module)["forward"] = forward
    try:
        yield
    finally:
        del vars(module)["forward"]
        if own is not None:
            vars(module)["forward"] = own

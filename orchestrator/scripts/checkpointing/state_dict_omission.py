"""Hooks by which a library saves and loads a model's `state_dict` without some of its parameters."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn

from ripieno.orchestrator.scripts.checkpointing.frozen_parameters import unwrap_model

METHODS = ("state_dict", "load_state_dict", "_save_to_state_dict", "_load_from_state_dict")


def list_optional_parameters(models: Sequence[nn.Module]) -> set[int]:
    """Return the IDs of the parameters whose entries only PyTorch's code sees. Other code may depend on them."""
    models = list(map(unwrap_model, models))
    custom = (part for model in models for part in model.modules() if _has_own_format(part))
    needed = {id(parameter) for part in custom for parameter in part.parameters()}
    return {id(parameter) for model in models for parameter in model.parameters()} - needed


@contextmanager
def omit_parameters(models: Sequence[nn.Module], parameters: Collection[Tensor]) -> Iterator[None]:
    """Leave parameters out of `state_dict`. Under FSDP2, which requires all keys, a number takes their place."""
    has_fsdp = any(hasattr(part, "reshard") for model in models for part in model.modules())
    with ExitStack() as stack:
        for owner, name in _list_owners(models, parameters):
            stack.enter_context(owner.register_state_dict_post_hook(partial(_omit, name, has_fsdp)))
        yield


@contextmanager
def keep_parameters(models: Sequence[nn.Module], parameters: Collection[Tensor]) -> Iterator[None]:
    """Have `load_state_dict` leave parameters as they are, and still require all others."""
    with ExitStack() as stack:
        for owner, name in _list_owners(models, parameters):
            stack.enter_context(owner.register_load_state_dict_pre_hook(partial(_keep, name)))
        yield


def _omit(name: str, needs_key: bool, _: nn.Module, state: dict[str, Any], prefix: str, __: object) -> None:
    if needs_key:
        state[prefix + name] = torch.zeros(1)
    else:
        state.pop(prefix + name, None)


def _keep(name: str, owner: nn.Module, state: dict[str, Any], prefix: str, *_: object) -> None:
    state[prefix + name] = getattr(owner, name).detach()


def _list_owners(models: Sequence[nn.Module], parameters: Collection[Tensor]) -> list[tuple[nn.Module, str]]:
    """Return each module that has one of the parameters, with its name there. A tied one has several."""
    wanted = set(map(id, parameters))
    return [
        (part, name)
        for part in nn.ModuleList(models).modules()
        for name, parameter in part.named_parameters(recurse=False, remove_duplicate=False)
        if id(parameter) in wanted
    ]


def _has_own_format(module: nn.Module) -> bool:
    hooks = (*module._state_dict_hooks.values(), *module._load_state_dict_pre_hooks.values())
    functions = (*(getattr(module, name) for name in METHODS), *(getattr(hook, "hook", hook) for hook in hooks))
    is_foreign = any(not str(getattr(function, "__module__", "")).startswith("torch.") for function in functions)
    return is_foreign or isinstance(module, torch.jit.ScriptModule)

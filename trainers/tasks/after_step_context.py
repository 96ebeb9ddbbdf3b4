"""The argument of `Task.after_step`, and detection of the hooks that a task defines."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from functools import lru_cache
from typing import Any

from torch import Tensor, nn

HOOK_ARGUMENTS = {"after_step": ("model", "step"), "initialise": ("model", "batches")}
"""The hooks of a training and their arguments."""

CLIENT_ARGUMENTS = {"fit_client": ("model", "data"), "evaluate_client": ("model", "data")}
"""The hooks of a federated client and their arguments."""


@dataclass(frozen=True, slots=True)
class Step:
    """An optimizer step that has just been taken.

    Attributes:
        number: Counts the hook's calls from 1. It is 1 exactly when `memory` is new.
        progress: The fraction of the training that is done, in (0, 1]. It is 1 in the last step.
        memory: Tensors by name that are kept until the next call, and saved with the optimizer's state.
        learning_rate: The learning rate of this step.
        local: True for a local step of one worker or federated client, which has its own `number` and `memory`.
        state: `state(parameter)` returns the optimizer's state of a parameter, such as `exp_avg`. The tensors may be
            modified in place, except for scalars such as `step`.
    """

    number: int
    progress: float = 1.0
    memory: dict[str, Tensor] = field(default_factory=dict)
    learning_rate: float = 0.0
    local: bool = False
    state: Callable[[nn.Parameter], Mapping[str, Tensor]] = lambda parameter: {}


@lru_cache(maxsize=8)
def has_hook_signature(method: Callable[..., Any], name: str) -> bool:
    """Return whether a bound method takes the hook's arguments by position.

    It does not if they would fill an optional parameter of another name, or one that has the other argument's name.
    """
    names = (HOOK_ARGUMENTS | CLIENT_ARGUMENTS)[name]
    try:
        signature = inspect.signature(method)
        bound = signature.bind(*names).arguments
    except TypeError, ValueError:
        return False
    renamed = [signature.parameters[key] for key, value in bound.items() if key.strip("_") not in (value, "args", "")]
    return all(found.default is found.empty and found.name.strip("_") not in names for found in renamed)

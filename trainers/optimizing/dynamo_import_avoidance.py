"""Optimizer classes that do not import torch's compiler."""

from __future__ import annotations

import inspect
from functools import cache

from torch.optim import Optimizer


class EagerOptimizer(Optimizer):
    """A base class with torch's own methods, minus the decorator that excludes them from `torch.compile`.

    That decorator imports torch._dynamo, which takes as long as importing torch, and these steps are never compiled.
    """

    add_param_group = inspect.unwrap(Optimizer.add_param_group)
    zero_grad = inspect.unwrap(Optimizer.zero_grad)


@cache
def make_eager(base: type) -> type[Optimizer]:
    """Return the subclass of a built-in optimizer that is also an `EagerOptimizer`."""
    return type(base.__name__, (EagerOptimizer, base), {})

"""The release of a discarded model's device memory.

Activation checkpointing, or a hook that is a bound method, puts a module into a reference cycle. Python's garbage
collector does not see device memory, so a search could fill its GPU with such modules before it runs.
"""

from __future__ import annotations

import gc
from weakref import finalize, ref

from torch import nn

from ripieno.trainers.models.flat_parameters import FlatModel


class DiscardedModels:
    """The modules of the models that nothing uses any more."""

    def __init__(self) -> None:
        self._modules: list[ref[nn.Module]] = []

    def watch(self, model: FlatModel) -> None:
        """Count a model's modules as discarded once the model itself is freed."""
        finalize(model, self._modules.extend, [ref(module) for module in model.module.modules()])

    def collect(self) -> None:
        """Run the garbage collector if a module has outlived its model, at most once for each model."""
        has_survivor = any(module() is not None for module in self._modules)
        self._modules.clear()
        if has_survivor:
            gc.collect()

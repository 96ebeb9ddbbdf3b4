"""The hooks that turn a script's backward passes into steps."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from functools import partial
from statistics import fmean
from typing import Any

import torch
from torch import Tensor, nn

from ripieno.orchestrator.own_loop.repeated_outputs import list_tensors


class BackwardHooks:
    """Finds the end of each backward pass, and counts steps. A process that trains alone needs nothing more.

    Attributes:
        syncs: The next backward pass ends a step, unless its forward pass was told otherwise.
        step: The number of such passes.
        logged: The values for the open step, whose means become `metrics`.
    """

    def __init__(self, module: nn.Module) -> None:
        self.syncs, self.step, self.weight = True, 0, 1.0
        self.epoch: int | None = None
        self.logged: dict[str, list[float | Tensor]] = {}
        self.metrics: dict[str, float] = {}
        self._forward_syncs: bool | None = None
        self._is_queued, self._reached = False, Counter[int]()
        trainable = enumerate(parameter for parameter in module.parameters() if parameter.requires_grad)
        for number, parameter in trainable:
            parameter.register_post_accumulate_grad_hook(partial(self._on_gradient, number))

    def call(self, forward: Callable[..., Any], args: Any, kwargs: Any, *, is_training: bool = True) -> Any:
        """Run a forward pass whose result may be differentiated."""
        if not torch.is_grad_enabled():
            return forward(*args, **kwargs)
        if (outputs := self._before_forward((args, kwargs), is_training)) is not None:
            return outputs
        outputs = forward(*args, **kwargs)
        self._after_forward((args, kwargs), outputs, is_training)
        return outputs

    def finish_step(self) -> None:
        self.step, self.metrics, self.logged = self.step + 1, self._read_logged(), {}

    @property
    def _ends_step(self) -> bool:
        return self.syncs if self._forward_syncs is None else self._forward_syncs

    def _read_logged(self) -> dict[str, float]:
        return {name: fmean(map(float, values)) for name, values in self.logged.items()}

    @torch.compiler.disable  # type: ignore[untyped-decorator]
    def _before_forward(self, inputs: Any, is_training: bool) -> Any:
        self._forward_syncs, self._is_queued = self.syncs, False

    @torch.compiler.disable  # type: ignore[untyped-decorator]
    def _after_forward(self, inputs: Any, outputs: Any, is_training: bool) -> None:
        for tensor in list_tensors(outputs):  # a parameter's hook may run in a checkpoint's nested backward pass
            if tensor.grad_fn is not None:
                tensor.register_hook(self._queue_end)

    def _queue_end(self, _: Tensor) -> None:
        if not self._is_queued:
            self._is_queued, self._reached = True, Counter()
            torch.autograd.Variable._execution_engine.queue_callback(self._on_end)

    def _on_gradient(self, number: int, parameter: Tensor) -> None:
        self._queue_end(parameter)
        self._reached[number] += 1

    def _on_end(self) -> None:
        self._is_queued = False
        if self._reached:  # not by torch.autograd.grad
            ends_step, self._forward_syncs = self._ends_step, None
            if ends_step:
                self.finish_step()

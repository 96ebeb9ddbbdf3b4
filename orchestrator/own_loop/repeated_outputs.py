"""Outputs for a forward pass whose gradient nobody needs, so that the loop's body runs without the model."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor
from torch.utils._pytree import tree_leaves, tree_map_only


def list_tensors(value: Any) -> list[Tensor]:
    return [leaf for leaf in tree_leaves(value) if isinstance(leaf, Tensor)]


class RepeatedOutputs:
    """Keeps the outputs for the latest batch, without their graph.

    Args:
        on_backward: Called when a backward pass reaches a repeated output.
    """

    def __init__(self, device: torch.device, on_backward: Callable[[Tensor], None]) -> None:
        self._anchor = torch.zeros((), device=device, requires_grad=True)
        self._anchor.register_post_accumulate_grad_hook(on_backward)
        self._calls: list[tuple[list[torch.Size], Any]] = []
        self._next = 0

    def rewind(self) -> None:
        """Begin another batch."""
        self._next = 0

    def clear(self) -> None:
        """Forget the outputs from the current call on, which frees them before the model runs."""
        del self._calls[self._next :]

    def record(self, inputs: Any, outputs: Any) -> None:
        if self._next == len(self._calls) < 16:  # a loop that never calls backward must not fill the memory
            kept = tree_map_only(Tensor, lambda tensor: tensor.detach().requires_grad_(tensor.requires_grad), outputs)
            self._calls.append(([tensor.shape for tensor in list_tensors(inputs)], kept))
        self._next += 1

    def repeat(self, inputs: Any, *, is_same_batch: bool) -> Any:
        """Return the earlier outputs, or None if the model has to run.

        For another batch they would give a meaningless loss, unless the model has computed the loss itself.
        """
        given = list_tensors(inputs)
        if self._next >= len(self._calls) or any(tensor.requires_grad for tensor in given):
            return None
        shapes, outputs = self._calls[self._next]
        dimensions = {tensor.dim() for tensor in list_tensors(outputs) if tensor.requires_grad}
        fits = bool(dimensions) and shapes == [tensor.shape for tensor in given] and (is_same_batch or 0 in dimensions)
        if not fits and dimensions != {0}:
            return None
        self._next += 1
        return tree_map_only(Tensor, lambda t: t.detach() + self._anchor.to(t) if t.requires_grad else t, outputs)

"""A copy of the attributes and buffers of a model and its task, cheap enough to take in every step."""

from __future__ import annotations

from collections import OrderedDict, defaultdict, deque
from collections.abc import Iterable

import torch
from torch import Tensor, nn

from ripieno.trainers.training.vmap_side_effects import MAX_ENTRIES, restore_entries

CONTAINERS = frozenset((dict, OrderedDict, defaultdict, list, deque))
MAX_ELEMENTS = 1 << 16
"""A larger tensor that is no buffer is taken for data, and is not copied."""


class SavedState:
    """The attributes, hooks and buffers of a model, the attributes of its task, and the values of `others`."""

    def __init__(self, task: object, model: nn.Module, others: Iterable[Tensor] = ()) -> None:
        layers = [*model.modules()]
        tables = [vars(layer) for layer in layers]
        values = [value for table in tables for value in table.values()]
        containers = [each for each in (vars(task), *vars(task).values(), *tables, *values) if type(each) in CONTAINERS]
        self._empty = [each for each in containers if not each]  # most are tables of hooks
        self._containers = [(each, each.copy()) for each in containers if each and len(each) <= MAX_ENTRIES]
        small = [value for value in values if type(value) is Tensor and value.numel() <= MAX_ELEMENTS]
        tensors = (*(buffer for layer in layers for buffer in layer._buffers.values()), *small, *others)
        dense = (each for each in tensors if each is not None and each.layout is torch.strided)
        self._tensors = [(each, each.data, each.detach().clone()) for each in dense]
        parameters = (each for layer in layers for each in layer._parameters.values() if each is not None)
        self._flags = [(parameter, parameter.requires_grad) for parameter in parameters]
        self._has_gradients = torch.is_grad_enabled()

    def restore(self) -> bool:
        """Undo all changes. Return whether an attribute or a hook had changed."""
        torch.set_grad_enabled(self._has_gradients)
        for parameter, flag in self._flags:
            parameter.requires_grad = flag
        for tensor, data, before in self._tensors:
            if not torch.equal(tensor, before):  # an expanded tensor cannot be written
                tensor.data = data.copy_(before)
        saved = *self._containers, *((container, dict[str, object]()) for container in self._empty)
        return sum(restore_entries(container, before) for container, before in saved) > 0

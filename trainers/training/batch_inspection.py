"""The shapes in a batch, and the layers that make its samples depend on each other."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import numpy as np
from torch import Tensor, nn

LEFT_PADDING = (
    "a sample's first label follows padding, so a next-token loss counts it only if its batch pads it. Pad on the "
    "right, or set each first label to -100"
)


def find_batch_dependence(model: nn.Module) -> str:
    """Return why the model's result for a sample depends on the rest of its batch, as far as its layers tell."""
    for name, module in model.named_modules():
        if uses_batch_statistics(module):
            return f"the layer {name!r} is a BatchNorm, whose statistics depend on the batch"
        if getattr(vars(module).get("config"), "output_router_logits", False):
            return "the experts' load-balancing loss depends on the batch"
    return ""


def uses_batch_statistics(module: nn.Module) -> bool:
    kinds = (nn.BatchNorm1d, nn.BatchNorm2d, nn.BatchNorm3d, nn.SyncBatchNorm)
    return isinstance(module, kinds) and (module.training or module.running_mean is None)


def list_arrays(value: Any) -> Iterator[Any]:
    """Yield the tensors and arrays in a batch."""
    if isinstance(value, Tensor | np.ndarray):
        yield value
    elif isinstance(value, Mapping | list | tuple):
        for item in value.values() if isinstance(value, Mapping) else value:
            yield from list_arrays(item)
    elif hasattr(value, "__dataclass_fields__"):
        yield from list_arrays([getattr(value, name) for name in value.__dataclass_fields__])


def list_shapes(value: Any) -> Iterator[Sequence[int]]:
    return ((array.numel(),) if getattr(array, "is_nested", False) else array.shape for array in list_arrays(value))


def has_label_after_padding(batch: object) -> bool:
    """Tell whether the first token after left padding has a label. Its share of the loss can be too small to check."""
    labels = batch.get("labels") if isinstance(batch, Mapping) else None
    mask = batch.get("attention_mask") if isinstance(batch, Mapping) else None
    if not (isinstance(labels, Tensor) and isinstance(mask, Tensor)):
        return False
    if labels.is_nested or labels.ndim != 2 or mask.shape != labels.shape:
        return False
    is_first = mask.ne(0) & mask.ne(0).cumsum(1).eq(1)
    return bool((is_first & labels.ne(-100))[:, 1:].any())

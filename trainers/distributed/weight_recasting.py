"""Autocast for sharded weights, whose 16-bit copies must not outlive their block.

Autocast caches each weight's cast and autograd saves it, so a rank would hold the whole model after a forward pass.
Here autograd saves the gathered weight instead, which FSDP frees and gathers again, and backward repeats the cast.

FSDP's `MixedPrecisionPolicy` would also round the weights of normalization layers, and those of a float32 evaluation.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor, nn
from torch.autograd.graph import saved_tensors_hooks
from torch.overrides import TorchFunctionMode
from torch.utils.weak import WeakIdKeyDictionary

PRODUCTS = frozenset(
    ("linear", "matmul", "__matmul__", "mm", "bmm", "addmm", "baddbmm", "multi_head_attention_forward")
) | {f"conv{kind}{dimensions}d" for kind in ("", "_transpose") for dimensions in (1, 2, 3)}
"""Functions whose weights autocast lowers on every device."""


@contextmanager
def recast_weights() -> Iterator[None]:
    """Keep no cast of a parameter from the forward passes in this context. Cost: one more cast in backward."""
    with _WeightCasts() as casts, saved_tensors_hooks(casts.pack, lambda unpack: unpack()):
        yield


class _WeightCasts(TorchFunctionMode):
    """Casts weights before autocast does, to know the source of each cast."""

    def __init__(self) -> None:
        super().__init__()
        self._sources = WeakIdKeyDictionary()

    def __torch_function__(self, func: Any, types: object, args: Any = (), kwargs: Any = None) -> Any:
        if getattr(func, "__name__", "") in PRODUCTS:
            return func(*map(self._cast, args), **{name: self._cast(value) for name, value in (kwargs or {}).items()})
        return func(*args, **(kwargs or {}))

    def pack(self, saved: Tensor) -> Callable[[], Tensor]:
        """Return a function that gives the backward pass this tensor."""
        if (weight := self._sources.get(_get_base(saved))) is not None:
            dtype, view = saved.dtype, (saved.shape, saved.stride(), saved.storage_offset())
            return lambda: weight.to(dtype).as_strided(*view)
        kept, version = saved.detach(), saved._version

        def unpack() -> Tensor:
            if kept._version != version:  # hooks turn autograd's own check off
                raise RuntimeError(
                    f"a tensor of shape {list(kept.shape)} that the backward pass needs was modified by an inplace "
                    "operation; use the out-of-place operation"
                )
            return kept

        return unpack

    def _cast(self, value: Any) -> Any:
        is_weight = type(value) in (Tensor, nn.Parameter) and isinstance(_get_base(value), nn.Parameter)
        if not (is_weight and value.dtype is torch.float32 and torch.is_autocast_enabled(value.device.type)):
            return value
        cast = value.to(torch.get_autocast_dtype(value.device.type))
        self._sources[cast] = value.detach()
        return cast


def _get_base(tensor: Tensor) -> Tensor:
    return tensor if tensor._base is None else tensor._base

"""Autocast for sharded weights, whose 16-bit copies must not outlive their block.

Autocast caches each weight's cast and autograd saves it, so a rank would hold the whole model after a forward pass.
Here autograd saves the gathered weight instead, which FSDP frees and gathers again, and backward repeats the cast.

FSDP's `MixedPrecisionPolicy` would also round the weights of normalization layers, and those of a float32 evaluation.

The casts are observed at the dispatcher, because that of a frozen weight leaves no trace in the autograd graph. A
function mode would be compiled along with the task's code, which then computes wrong values after a graph break.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn
from torch.autograd.graph import saved_tensors_hooks
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves
from torch.utils.weak import WeakIdKeyDictionary

from ripieno._shared.private_names import get_private

TO_COPY = get_private(torch, "ops.aten._to_copy.default")
OPERATION = type(TO_COPY)


@contextmanager
def recast_weights(*, is_training: bool = True) -> Iterator[None]:
    """Keep no cast of a parameter from the forward passes in this context. Cost: one more cast in backward."""
    sources = WeakIdKeyDictionary()
    was_cached = torch.is_autocast_cache_enabled()
    torch.set_autocast_cache_enabled(False)  # an autocast block inherits this
    try:
        with _CastObserver(sources) if is_training else nullcontext(), _save_sources(sources):
            yield
    finally:
        torch.set_autocast_cache_enabled(was_cached)


class _CastObserver(TorchDispatchMode):
    """Notes the weight from which each 16-bit storage was cast. It changes no operation."""

    supports_higher_order_operators = True

    def __init__(self, sources: WeakIdKeyDictionary) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self._sources = sources

    @classmethod
    def ignore_compile_internals(cls) -> bool:
        """Let `torch.compile` work as if this mode were absent."""
        return True

    @torch.compiler.disable  # type: ignore[untyped-decorator]
    def __torch_dispatch__(self, func: Any, types: object, args: Any = (), kwargs: Any = None) -> Any:
        result = func(*args, **(kwargs or {}))
        if func is TO_COPY:
            if _is_weight(args[0]) and _is_plain_cast(result, args[0], kwargs):
                self._sources[result.untyped_storage()] = args[0].detach()
        elif isinstance(func, OPERATION) and get_private(func, "_schema").is_mutable:
            for changed in filter(_is_dense, tree_leaves((args, kwargs))):
                self._sources.pop(changed.untyped_storage(), None)
        return result


def _save_sources(sources: WeakIdKeyDictionary) -> saved_tensors_hooks:
    return saved_tensors_hooks(torch.compiler.disable(partial(_pack, sources)), lambda unpack: unpack())


def _pack(sources: WeakIdKeyDictionary, saved: Tensor) -> Callable[[], Tensor]:
    """Return a function that gives the backward pass this tensor."""
    weight = sources.get(saved.untyped_storage()) if _is_dense(saved) and saved.is_floating_point() else None
    if weight is not None and weight.untyped_storage().size():  # or its block has ended, and will be gathered too late
        dtype = saved.dtype
        view = (saved.shape, saved.stride(), saved.storage_offset())
        return lambda: weight.to(dtype).as_strided(*view)
    kept = saved.detach()
    version = saved._version

    def unpack() -> Tensor:
        if kept._version != version:  # hooks turn autograd's own check off
            raise RuntimeError(
                f"a tensor of shape {list(kept.shape)} that the backward pass needs was modified by an inplace "
                "operation; use the out-of-place operation"
            )
        return kept

    return unpack


def _is_dense(value: Any) -> bool:
    return type(value) in (Tensor, nn.Parameter) and value.layout is torch.strided and not value.is_nested


def _is_weight(value: Any) -> bool:
    if not _is_dense(value) or value.dtype is not torch.float32:
        return False
    return isinstance(value if value._base is None else value._base, nn.Parameter)


def _is_plain_cast(cast: Tensor, weight: Tensor, options: Any) -> bool:
    """Return whether `weight.to(cast.dtype)` repeats a cast to 16 bits."""
    is_lowered = cast.dtype in (torch.float16, torch.bfloat16) and cast.device == weight.device
    return is_lowered and options.get("memory_format") in (None, torch.preserve_format)

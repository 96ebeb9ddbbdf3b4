"""The streaming merge loop, which never holds a whole model in memory."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Set
from dataclasses import replace
from functools import partial
from heapq import nlargest
from inspect import signature
from typing import NamedTuple, Protocol

from torch import Tensor

from ripieno.trainers.merging.errors import ResultNonFinite
from ripieno.trainers.merging.merge_plan import Plan
from ripieno.trainers.merging.nan_checks import is_finite
from ripieno.trainers.merging.per_tensor_options import (
    has_varying_options,
    require_matching_patterns,
    resolve_tensor_options,
)
from ripieno.trainers.merging.single_tensor_merge import TensorOrigin, merge_tensor
from ripieno.trainers.merging.source_model_interface import Header, list_shared_tensors
from ripieno.trainers.tensors.thread_pools import map_with_prefetch, open_single_threaded_pool


class MergedTensor(NamedTuple):
    """One tensor of the merged model.

    Attributes:
        name: Its name in the state dict.
        tensor: Its values.
        origin: How it was computed.
    """

    name: str
    tensor: Tensor
    origin: TensorOrigin


class Sink(Protocol):
    """A consumer of merged tensors."""

    def order(self, result: Mapping[str, Header]) -> list[str]:
        """Choose the order of the tensors, before merging starts.

        Args:
            result: The shape and dtype of each output tensor.

        Returns:
            The tensor names in the order wanted.
        """

    def put(self, made: MergedTensor) -> None:
        """Take ownership of the next tensor.

        Args:
            made: The tensor with its name. A sink may define `put(name, tensor)` instead.
        """


class Kept:
    """A sink that collects the merged model in its `tensors` dictionary."""

    def __init__(self) -> None:
        self.tensors: dict[str, Tensor] = {}

    def order(self, result: Mapping[str, Header]) -> list[str]:
        return list(result)

    def put(self, made: MergedTensor | str, tensor: Tensor | None = None) -> None:
        """Keep a tensor; `put(name, tensor)` is the first release's form."""
        if isinstance(made, MergedTensor):
            made, tensor, _ = made
        assert tensor is not None
        self.tensors[made] = tensor


def merge(plan: Plan, sink: Sink) -> None:
    """Merge tensors on `plan.threads` threads and pass them to a sink in order.

    Each tensor is computed by one thread, so the result is bit-identical for any thread count. Memory use is
    `plan.peak_bytes` plus whatever the sink keeps.

    Args:
        plan: The merge to run.
        sink: Receives the merged tensors.

    Raises:
        OptionInvalid: A name pattern in an option matches no tensor.
    """
    shared = set(list_shared_tensors(plan.models))
    if has_varying_options(plan.options):
        require_matching_patterns(plan.method.name, plan.options, plan.result)
        last = max(1, len(plan.result) - 1)
        own = {
            name: resolve_tensor_options(plan.options, name, number / last) for number, name in enumerate(plan.result)
        }
        plan = replace(plan, own=own)
    result = plan.result
    sizes = {name: result[name].like().nbytes for name in sink.order(result)}
    put: Callable[..., None] = sink.put
    takes_name = sum(p.default is p.empty for p in signature(put).parameters.values()) == 2  # old-style sink
    with open_single_threaded_pool(plan.threads) as pool:
        for merged in map_with_prefetch(
            pool, partial(_merge_named, plan, shared), sizes, sum(nlargest(plan.threads + 1, sizes.values()))
        ):
            put(*merged[:2]) if takes_name else put(merged)
            del merged  # free the memory before the next tensor


def _merge_named(plan: Plan, identical: Set[str], name: str) -> MergedTensor:
    if name in identical:
        base = None if plan.base is None else plan.base.tensor(name)
        sources = [source.tensor(name) for source in plan.sources]
        tensor, origin = merge_tensor(plan.method, plan.options_of(name), name, base, sources)
    else:
        tensor, origin = plan.sources[0].tensor(name).clone(), TensorOrigin.KEPT
    if plan.dtype in (None, tensor.dtype) or not tensor.is_floating_point():
        return MergedTensor(name, tensor, origin)
    converted = tensor.to(plan.dtype)
    if not is_finite(converted) and is_finite(tensor):
        raise ResultNonFinite(name, str(plan.dtype))
    return MergedTensor(name, converted, origin)

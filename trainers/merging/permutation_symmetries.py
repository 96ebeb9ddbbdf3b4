"""Discovery of a model's permutation symmetries by tracing its operations.

Every tensor axis is tracked through a forward pass. A matrix product joins the two contracted axes, and an addition
joins corresponding axes. An unknown operation fixes all axes that it touches, so the result is conservative: such a
model is matched in fewer places, never wrongly.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from typing import Any, TypeAlias

import torch
from torch import Tensor
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves

Axis: TypeAlias = tuple[int, ...]
"""Factor IDs, outermost first. Empty for an axis of length 1."""


Axes: TypeAlias = Sequence[Axis]


class AxisTracer(TorchDispatchMode):
    """A dispatch mode that tracks axes through all torch operations. Axes of the `free` tensors may be permuted."""

    def __init__(self, free: Mapping[str, Tensor]) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self.factors = Factors()
        self._seen: dict[int, tuple[Tensor, Axes]] = {}  # holds the tensors so that their ids stay unique
        for tensor in free.values():
            self._seen[id(tensor)] = tensor, [self.factors.create_axis(size) for size in tensor.shape]

    def axes(self, tensor: Tensor) -> Axes:
        """Return a tensor's axes. Those of a tensor of unknown origin are fixed."""
        if id(tensor) not in self._seen:
            self._seen[id(tensor)] = tensor, [self.factors.create_axis(size, fixed=True) for size in tensor.shape]
        return self._seen[id(tensor)][1]

    def fix(self, value: Any) -> None:
        """Fix the axes of all tensors in a nested value."""
        for tensor in _list_tensors(value):
            self.factors.fix(*self.axes(tensor))

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        outputs, output = func(*args, **(kwargs or {})), None
        if (rule := _find_rule(func.overloadpacket.__name__.strip("_"), func.tags)) and not _list_tensors(kwargs):
            with suppress(Exception):  # a call signature that the rule does not handle
                output = rule(self, args, outputs)
        if output is None:
            self.fix((args, kwargs, outputs))
            return outputs
        # further tuple items are auxiliary outputs
        for tensor in _list_tensors(outputs)[: 1 if isinstance(outputs, tuple) else None]:
            self._seen[id(tensor)] = tensor, output
        return outputs


Rule: TypeAlias = Callable[[AxisTracer, Sequence[Any], Any], Axes | None]
"""Computes an operation's output axes from its arguments. None fixes all axes involved."""


def _list_tensors(value: Any) -> list[Tensor]:
    return [leaf for leaf in tree_leaves(value) if isinstance(leaf, Tensor)]


def _find_rule(name: str, tags: Sequence[torch.Tag]) -> Rule | None:
    if torch.Tag.nondeterministic_seeded in tags:
        return None
    if torch.Tag.pointwise in tags:
        return _trace_pointwise
    return next((rule for names, rule in RULES.items() if re.fullmatch(names, name)), None)


def _trace_pointwise(tracer: AxisTracer, args: Sequence[Any], output: Any) -> Axes:
    """Trace a pointwise operation with broadcasting."""
    return _broadcast(tracer, [tracer.axes(tensor) for tensor in _list_tensors(args)], output.shape)


def _broadcast(tracer: AxisTracer, operands: Sequence[Axes], shape: Sequence[int]) -> Axes:
    axes = [tracer.factors.create_axis(size) for size in shape]
    for operand in operands:
        for first, other in zip(reversed(axes), reversed(operand), strict=False):
            if tracer.factors.resolve(other):
                tracer.factors.join(first, other)
    return axes


def _trace_identity(tracer: AxisTracer, args: Sequence[Any], output: Any) -> Axes:
    return tracer.axes(args[0])


def _trace_reshape(tracer: AxisTracer, args: Sequence[Any], output: Any) -> Axes:
    """Trace a reshape."""
    axes = [tracer.factors.create_axis(size) for size in output.shape]
    tracer.factors.join(sum(tracer.axes(args[0]), ()), sum(axes, ()))
    return axes


def _trace_permute(tracer: AxisTracer, args: Sequence[Any], output: Any) -> Axes:
    """Trace `t`, `transpose` and `permute`."""
    tensor, *order = args
    axes, permutation = tracer.axes(tensor), list(range(tensor.dim()))
    if not order:
        return axes[::-1]
    if isinstance(order[0], int):
        permutation[order[0]], permutation[order[1]] = permutation[order[1]], permutation[order[0]]
    else:
        permutation = list(order[0])
    return [axes[dim] for dim in permutation]


def _trace_select(tracer: AxisTracer, args: Sequence[Any], output: Any) -> Axes:
    """Trace `select`, which fixes and removes an axis."""
    axes = list(tracer.axes(args[0]))
    tracer.factors.fix(axes.pop(args[1]))
    return axes


def _trace_matmul(tracer: AxisTracer, args: Sequence[Any], output: Any) -> Axes:
    """Trace a matrix product, optionally batched or with a leading addend."""
    *added, (*batch, rows, inner), (*other_batch, other_inner, columns) = (
        tracer.axes(tensor) for tensor in _list_tensors(args)
    )
    tracer.factors.join(inner, other_inner)
    for first, other in zip(batch, other_batch, strict=True):
        tracer.factors.join(first, other)
    return _broadcast(tracer, [[*batch, rows, columns], *added], output.shape)


def _trace_convolution(tracer: AxisTracer, args: Sequence[Any], output: Any) -> Axes | None:
    """Trace a convolution. Input and output channels are both groups times channels per group."""
    images, kernels, bias, *_, transposed, _, groups = args
    if transposed:
        return None
    (batch, channels, *spatial), (outputs, inputs, *window) = tracer.axes(images), tracer.axes(kernels)
    group, group_outputs = tracer.factors.create_axis(groups), tracer.factors.create_axis(kernels.shape[0] // groups)
    tracer.factors.join(channels, (*group, *inputs))
    tracer.factors.join(outputs, (*group, *group_outputs))
    if bias is not None:
        tracer.factors.join(outputs, tracer.axes(bias)[0])
    tracer.factors.fix(*spatial, *window)
    return [batch, outputs, *(tracer.factors.create_axis(size, fixed=True) for size in output.shape[2:])]


def _trace_batch_norm(tracer: AxisTracer, args: Sequence[Any], output: Any) -> Axes:
    """Trace batch normalization."""
    axes = tracer.axes(args[0])
    for tensor in _list_tensors(args[1:]):
        tracer.factors.join(axes[1], tracer.axes(tensor)[0])
    return axes


def _trace_group_norm(tracer: AxisTracer, args: Sequence[Any], output: Any) -> Axes:
    """Trace group normalization. Channels must stay in their group."""
    groups = args[6]
    axes = tracer.axes(args[0])
    tracer.factors.join(
        axes[1], (*tracer.factors.create_axis(groups), *tracer.factors.create_axis(args[0].shape[1] // groups))
    )
    return _trace_batch_norm(tracer, args, output)


def _trace_layer_norm(tracer: AxisTracer, args: Sequence[Any], output: Any) -> Axes:
    """Trace layer normalization, whose weights span the last axes."""
    _broadcast(tracer, [tracer.axes(tensor) for tensor in _list_tensors(args)], args[0].shape)
    return tracer.axes(args[0])


def _trace_embedding(tracer: AxisTracer, args: Sequence[Any], output: Any) -> Axes:
    """Trace an embedding lookup. The vocabulary axis is fixed."""
    words, width = tracer.axes(args[0])
    tracer.factors.fix(words)
    return [*tracer.axes(args[1]), width]


def _trace_reduction(tracer: AxisTracer, args: Sequence[Any], output: Any) -> Axes:
    """Trace a sum or mean over some or all axes."""
    tensor, (dims, keepdim) = args[0], (*args[1:], None, None)[:2]
    dims = range(tensor.dim()) if dims is None or dims == [] else [dims] if isinstance(dims, int) else dims
    reduced = {dim % tensor.dim() for dim in dims} if tensor.dim() else set()
    axes = [() if dim in reduced else axis for dim, axis in enumerate(tracer.axes(tensor))]
    return axes if keepdim is True else [axis for dim, axis in enumerate(axes) if dim not in reduced]


def _trace_pooling(tracer: AxisTracer, args: Sequence[Any], output: Any) -> Axes:
    """Trace 2D pooling, which keeps the channels and fixes the spatial axes."""
    first = output[0] if isinstance(output, tuple) else output
    *channels, height, width = tracer.axes(args[0])
    tracer.factors.fix(height, width)
    return [*channels, *(tracer.factors.create_axis(size, fixed=True) for size in first.shape[-2:])]


def _trace_split(tracer: AxisTracer, args: Sequence[Any], output: Any) -> Axes | None:
    """Trace a split into equal pieces. The axis becomes pieces times elements per piece."""
    tensor, dim = args[0], (*args, 0)[2]
    if len({piece.shape for piece in output}) > 1:
        return None
    axes, within = list(tracer.axes(tensor)), tracer.factors.create_axis(output[0].shape[dim])
    tracer.factors.join(axes[dim], (*tracer.factors.create_axis(len(output), fixed=True), *within))
    axes[dim] = within
    return axes


RULES: Mapping[str, Rule] = {
    "view|unsafe_view|reshape_alias|unsqueeze|squeeze": _trace_reshape,
    "clone|detach|alias|to_copy|lift_fresh|contiguous|softmax|log_softmax|safe_softmax": _trace_identity,
    "expand": _trace_pointwise,
    "t|transpose|permute": _trace_permute,
    "select": _trace_select,
    "mm|addmm|bmm|baddbmm": _trace_matmul,
    "convolution": _trace_convolution,
    r"\w*batch_norm\w*": _trace_batch_norm,
    "native_group_norm": _trace_group_norm,
    "native_layer_norm": _trace_layer_norm,
    "embedding": _trace_embedding,
    "mean|sum": _trace_reduction,
    r"\w*pool2d\w*": _trace_pooling,
    r"split\w*": _trace_split,
}
"""Tracing rules, keyed by a pattern of ATen operator names."""


class Factors:
    """A union-find structure of factors. A factor is fixed if its elements cannot be permuted.

    Joining two axes splits them at the same points: joining 12 with 3·4 makes both 3·4.
    """

    def __init__(self) -> None:
        self._sizes: list[int] = []
        self._replacements: dict[int, Axis] = {}  # replacements of factors that were joined or split
        self._fixed: set[int] = set()

    def create_axis(self, size: int, *, fixed: bool = False) -> Axis:
        """Create an axis."""
        if size == 1:
            return ()
        self._sizes.append(size)
        axis = (len(self._sizes) - 1,)
        if fixed:
            self.fix(axis)
        return axis

    def resolve(self, axis: Axis) -> Axis:
        """Resolve an axis to its current factors."""
        return tuple(
            factor
            for item in axis
            for factor in (self.resolve(self._replacements[item]) if item in self._replacements else (item,))
        )

    def size(self, factor: int) -> int:
        return self._sizes[factor]

    def is_fixed(self, factor: int) -> bool:
        return factor in self._fixed

    def fix(self, *axes: Axis) -> None:
        for axis in axes:
            self._fixed.update(self.resolve(axis))

    def join(self, first: Axis, other: Axis) -> None:
        """Record that two axes, or two sequences of axes, are the same and have the same order."""
        while True:
            first, other = self.resolve(first), self.resolve(other)
            while first and other and first[0] == other[0]:
                first, other = first[1:], other[1:]
            if not (first and other):
                return
            long, short = sorted((first[0], other[0]), key=self.size, reverse=True)
            if self.size(long) % self.size(short):
                self.fix(first, other)  # the sizes have no common split
                return
            self._replace(long, (short, *self.create_axis(self.size(long) // self.size(short))))

    def _replace(self, factor: int, by: Axis) -> None:
        self._replacements[factor] = by
        if factor in self._fixed:
            self.fix(by)

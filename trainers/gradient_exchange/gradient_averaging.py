"""The weighted mean of a step's gradients, wherever they are: on the members of a group, or all in this process."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Mapping, Sequence
from typing import NamedTuple

import torch
from torch import Tensor

from ripieno.trainers.gradient_exchange.backward_overlap import LocalGradient
from ripieno.trainers.gradient_exchange.bucket_sums import BucketSum, WireDtype
from ripieno.trainers.gradient_exchange.gradient_buckets import Bucket, plan_buckets
from ripieno.trainers.gradient_exchange.model_buffer_averaging import BufferMean
from ripieno.trainers.gradient_exchange.process_group import Group
from ripieno.trainers.tensors.checksums import differ
from ripieno.trainers.tensors.device_transfer import Scalar, copy_to_host, read_scalars
from ripieno.trainers.tensors.safetensors_encoding import Tensors
from ripieno.trainers.weights.flat_parameter_layout import PARAMETERS, Layout

IN_FLIGHT = 4
"""Buckets whose all-reduce may be under way at a time."""


class MeanGradient(NamedTuple):
    """The averaged gradient, identical on every member.

    Attributes:
        gradient: Flat mean gradient [P].
        buffers: New values of at least the buffers that any gradient's pass changed.
        unused: Indices of the parameters that no gradient has.
        measured: This member's scalars from the `measure` of `average`.
    """

    gradient: Tensor
    buffers: Tensors
    unused: frozenset[int]
    measured: Mapping[str, float]


def average(
    layout: Layout,
    weights: Tensors,
    own: Mapping[int, LocalGradient],
    loss_weights: Sequence[float],
    samples: Sequence[float],
    group: Group,
    wire_dtype: WireDtype = "int32",
    measure: Callable[[Tensor], Mapping[str, Scalar]] = lambda mean: {},
    out: Tensor | None = None,
    buckets: Sequence[Bucket] = (),
) -> MeanGradient:
    """Average the gradients of a step. Every member calls this; one without a gradient contributes zeros.

    Each bucket is sent as soon as backward has produced it.

    Args:
        layout: The model's layout.
        weights: The weights at which the gradients were computed. The result is on their device.
        own: This member's gradients, by their position among the step's.
        loss_weights: How much each of the step's gradients counts; not all 0.
        samples: How much each gradient's floating-point buffers count. Other buffers come from the first gradient.
        group: The members.
        wire_dtype: See `BucketSum.start`.
        measure: Called with the flat mean. Its scalars are read when the device has finished.
        out: An earlier mean gradient to overwrite, or the `flat` of the first of `own`.
        buckets: Replaces the default of `plan_buckets`.
    Returns:
        The same mean on every member. With peers, the device has finished computing it.
    Raises:
        ExchangeAborted: The group failed. Otherwise whatever an own gradient's pass raised.
    Exact: With "int32" the bits do not depend on who holds which gradient, and a single gradient passes unchanged.
    Cost: One wait for the device; more in the first step of a group that changes a buffer, or that reshapes one.
    """
    if group.size == len(loss_weights) == 1 and wire_dtype != "bfloat16":
        return _concat_gradient(layout, weights, own[0], measure, out)
    mean = torch.empty_like(weights[PARAMETERS]) if out is None else out
    shares = {position: loss_weights[position] / sum(loss_weights) for position in own}
    in_flight: deque[Callable[[], None]] = deque()
    for bucket in buckets or plan_buckets(tuple(piece.size for piece in layout.pieces)):
        total = BucketSum(bucket, mean, group)
        for position, gradient in own.items():
            gradient.wait(segment.parameter for segment in bucket.segments)
            if not gradient.withdrawn:
                total.add(gradient.tensors, shares[position])
        in_flight.append(total.start(wire_dtype, len(loss_weights)))
        if len(in_flight) > IN_FLIGHT:
            in_flight.popleft()()
    for gradient in own.values():
        gradient.wait()
    buffers = BufferMean(weights, own, samples, len(layout.pieces), group, mean.device)
    while in_flight:
        in_flight.popleft()()
    measured, flags = _read_and_verify(measure(mean), list(own.values()), buffers.flags, group)
    return MeanGradient(mean, *buffers.finish(flags), measured)


def _read_and_verify(
    scalars: Mapping[str, Scalar], own: Sequence[LocalGradient], flags: Tensor, group: Group
) -> tuple[Mapping[str, float], list[int]]:
    """Read the scalars and the flags, and verify the gradients, with one wait for the device."""
    parts = [scalars, *({} if gradient.withdrawn else gradient.unread for gradient in own), {"flags": flags}]
    tensors = {
        (i, name): value for i, part in enumerate(parts) for name, value in part.items() if isinstance(value, Tensor)
    }
    copies = copy_to_host(tensors)
    if group.size > 1:
        group.require_open()
    measured, *unread = (
        read_scalars({name: copies.get((index, name), value) for name, value in part.items()})
        for index, part in enumerate(parts[:-1])
    )
    for gradient, values in zip(own, unread, strict=True):
        gradient.check(values)
    return measured, copies[len(parts) - 1, "flags"].tolist()


def _concat_gradient(
    layout: Layout,
    weights: Tensors,
    gradient: LocalGradient,
    measure: Callable[[Tensor], Mapping[str, Scalar]],
    out: Tensor | None,
) -> MeanGradient:
    """Return the only gradient of the only member, with one copy."""
    gradient.wait()
    mean = torch.empty_like(weights[PARAMETERS]) if out is None else out
    pairs = zip(gradient.tensors, layout.pieces, strict=True)
    if mean is not gradient.flat:
        torch.cat([mean.new_zeros(piece.size) if t is None else t.to(mean.device) for t, piece in pairs], out=mean)
    buffers = {name: new for name, new in gradient.buffers.items() if not new.is_cpu or differ(new, weights[name])}
    measured, _ = _read_and_verify(measure(mean), [gradient], torch.empty(0), Group(mean.device))
    return MeanGradient(mean, buffers, frozenset(gradient.list_unused()), measured)

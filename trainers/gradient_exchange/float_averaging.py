"""The mean of a step's gradients as DDP computes it: in their own dtype, with one collective per bucket.

All members get the same bits, because an all-reduce sums each element once and then distributes it. The bits depend on
the group, so such a step cannot be replayed; `gradient_averaging` has the exact sum.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import lru_cache, partial
from typing import NamedTuple

import msgspec
import torch
from torch import Tensor

from ripieno.trainers.gradient_exchange.backward_overlap import LocalGradient
from ripieno.trainers.gradient_exchange.float_buckets import BucketPlan, FloatBucket, GradientForm, plan_float_buckets
from ripieno.trainers.gradient_exchange.model_buffer_averaging import BufferMean
from ripieno.trainers.gradient_exchange.process_group import Group
from ripieno.trainers.tensors.device_transfer import copy_to_device, copy_to_host
from ripieno.trainers.tensors.safetensors_encoding import Tensors

PATTERNS = 8
"""The number of different sets of unused parameters that are remembered."""


class FloatMean(NamedTuple):
    """A mean gradient, identical on every member.

    Attributes:
        memory: The bytes of `buckets`.
        unused: Indices of the parameters that no gradient has.
    """

    memory: Tensor
    buckets: Sequence[FloatBucket]
    unused: frozenset[int]

    def split(self) -> dict[int, Tensor]:
        """Return the flat gradient of each used parameter, as a view."""
        return {
            number: part
            for bucket in self.buckets
            for number, part in zip(bucket.parameters, bucket.split(bucket.view(self.memory)), strict=False)
            if number not in self.unused
        }


class FloatAveraging:
    """The sums of one model in one process group. Every member makes the same calls, and so has the same plans.

    Buckets follow the order in which backward has produced the gradients. A step is expected to leave out the same
    parameters as the step that last followed one like its predecessor, which also fits two models that take turns.

    Args:
        forms: Of each trainable parameter.
        allocate: Returns that many bytes on the group's device.
    """

    def __init__(self, forms: Sequence[GradientForm], group: Group, allocate: Callable[[int], Tensor]) -> None:
        self.forms = forms
        self._group = group
        self._allocate = allocate
        self._unordered = frozenset(range(len(forms)))
        self._unused = frozenset[int]()  # in the previous step
        self._next_unused: dict[frozenset[int], frozenset[int]] = {}
        self._set_order(range(len(forms))[::-1])

    def average(
        self,
        own: LocalGradient | None,
        share: float,
        position: int,
        counted: int,
        buffers: Tensors,
        *,
        is_streamed: bool,
    ) -> tuple[FloatMean, Tensors]:
        """Sum the members' gradients, each times its share. A bucket is sent as soon as backward has produced it.

        Args:
            own: This member's gradient; None if it is not counted.
            share: Its factor.
            position: Its index among the step's gradients.
            counted: Their number.
            buffers: The model's buffers before the step.
            is_streamed: Some member's gradient was counted before its pass had ended.
        Returns:
            The mean, which the device has finished computing, and the means of the buffers that any pass changed.
        Raises:
            ExchangeAborted: The group failed.
        Cost: One wait for the device; more if a parameter is used unexpectedly or a buffer changes for the first time.
        """
        plan = self._plan(self._next_unused.get(self._unused, self._unused))
        memory = self._allocate(plan.size_bytes)
        waits = [self._start_sum(bucket, memory, own, share) for bucket in plan.expected]
        unread: dict[str, Tensor] = {}
        buffer_mean = None
        if buffers and counted:
            passes = {} if own is None else {position: own}
            samples = [1.0] * counted
            buffer_mean = BufferMean(buffers, passes, samples, len(self.forms), self._group, memory.device, exact=False)
            unread["buffers"] = buffer_mean.flags
        sums = [wait() for wait in waits]
        unread["used"] = sums[-1][-len(self.forms) :]
        flags = self._read(unread)
        unused = frozenset(number for number, used in enumerate(flags["used"].tolist()) if not used)
        spare = [bucket for bucket in plan.spare if not unused.issuperset(bucket.parameters)]
        if spare:
            sums = [wait() for wait in [self._start_sum(bucket, memory, own, share) for bucket in spare]]
            self._read({"end": sums[-1].new_zeros(1)})
        changed = {} if buffer_mean is None else buffer_mean.finish(flags["buffers"].tolist())[0]
        self._remember(unused)
        if is_streamed and not self._unordered <= unused:
            self._agree_on_order([] if own is None else own.list_published())
            self._unordered &= unused
        buckets = [*plan.expected, *spare]
        return FloatMean(memory[: buckets[-1].end], buckets, unused), changed

    def _start_sum(
        self, bucket: FloatBucket, memory: Tensor, own: LocalGradient | None, share: float
    ) -> Callable[[], Tensor]:
        elements = bucket.view(memory)
        if own is not None:
            own.wait(None if bucket.flags else bucket.parameters)
        if own is None or own.withdrawn:
            return self._group.start_sum(elements.zero_())
        *parts, flags = bucket.split(elements)
        for number, part in zip(bucket.parameters, parts, strict=True):
            if (gradient := own.tensors[number]) is None:
                part.zero_()
            else:
                torch.mul(gradient, share, out=part)
        if bucket.flags and own.list_unused():
            used = torch.tensor([tensor is not None for tensor in own.tensors], dtype=bucket.dtype, device="cpu")
            flags.copy_(copy_to_device(used, memory.device))
        elif bucket.flags:
            flags.fill_(1)
        return self._group.start_sum(elements)

    def _read(self, tensors: Tensors) -> Tensors:
        """Return the tensors on the host, once all sums so far have ended."""
        copies = copy_to_host(tensors)
        if self._group.size > 1:
            self._group.require_open()
        return copies

    def _remember(self, unused: frozenset[int]) -> None:
        self._next_unused.pop(self._unused, None)
        self._next_unused[self._unused] = unused
        self._unused = unused
        if len(self._next_unused) > PATTERNS:
            del self._next_unused[next(iter(self._next_unused))]

    def _agree_on_order(self, published: Sequence[int]) -> None:
        longest = max(self._group.gather(msgspec.msgpack.encode(published)), key=len)
        self._set_order(list(dict.fromkeys([*msgspec.msgpack.decode(longest), *self._order])))

    def _set_order(self, order: Sequence[int]) -> None:
        self._order = order
        self._plan: Callable[[frozenset[int]], BucketPlan]
        self._plan = lru_cache(PATTERNS)(partial(plan_float_buckets, self.forms, order))

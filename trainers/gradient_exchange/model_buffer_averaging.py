"""Changed buffers and unused parameters of a step, combined on every member.

Buffers travel exactly, not as scaled integers: they may hold infinities or change their shape.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence

import torch
from torch import Tensor

from ripieno.trainers.aggregation.model_averaging import average_buffer
from ripieno.trainers.gradient_exchange.backward_overlap import LocalGradient
from ripieno.trainers.gradient_exchange.process_group import Group
from ripieno.trainers.tensors.checksums import differ
from ripieno.trainers.tensors.device_transfer import copy_to_device, copy_to_host
from ripieno.trainers.tensors.safetensors_encoding import Tensors, decode, encode
from ripieno.trainers.weights.flat_parameter_layout import BUFFER

CHANGED, RESHAPED, WITHDRAWN = 1, 2, 3


class BufferMean:
    """The buffers' mean over a step's finished passes. Every member creates one, and then calls `finish`.

    Creating it does not wait for the device. Buffers that changed in an earlier step of this group are averaged on the
    device at once, before it is known whether they changed again. Any other changed buffer goes through the host.

    Args:
        weights: The weights at which the gradients were computed.
        own: This member's gradients, by their position among the step's.
        samples: How much each gradient's floating-point buffers count. Other buffers come from the first gradient.
        parameters: The number of trainable parameters.
        group: The members.
        device: The group's device.
        exact: The bits do not depend on the group, at the cost of one copy of the buffers per gradient. Otherwise
            floating-point buffers are summed in float64.

    Attributes:
        flags: Over all members: 0, CHANGED or RESHAPED for each buffer, then whether each parameter was used.
    """

    def __init__(
        self,
        weights: Tensors,
        own: Mapping[int, LocalGradient],
        samples: Sequence[float],
        parameters: int,
        group: Group,
        device: torch.device,
        *,
        exact: bool = True,
    ) -> None:
        self._exact = exact
        self._before = {name: weights[name] for name in sorted(weights) if name.startswith(BUFFER)}
        self._after = {
            position: {**self._before, **({} if gradient.withdrawn else gradient.buffers)}
            for position, gradient in own.items()
        }
        self._samples, self._group, self._device = samples, group, device
        flags = torch.zeros(len(self._before) + parameters, dtype=torch.uint8, device=device)
        for position, gradient in own.items():
            flags = torch.maximum(flags, self._make_flags(self._after[position], gradient))
        self.flags = group.maximum(flags)
        by_dtype: dict[torch.dtype, list[str]] = {}
        for name, buffer in self._before.items():
            if name in group.changing_buffers and buffer.numel():
                by_dtype.setdefault(buffer.dtype, []).append(name)
        waits = [self._start_mean(names, dtype) for dtype, names in by_dtype.items()]
        self._means = {name: mean for wait in waits for name, mean in wait().items()}

    def finish(self, flags: Sequence[int]) -> tuple[Tensors, frozenset[int]]:
        """Return the buffers that any pass changed and the parameters that none used, given the values of `flags`."""
        if WITHDRAWN in flags:  # the step is repeated without that pass
            return {}, frozenset()
        changes = {name: flag for name, flag in zip(self._before, flags, strict=False) if flag}
        ready = {name: mean for name, mean in self._means.items() if changes.get(name) == CHANGED}
        if self._group.size > 1:
            self._group.changing_buffers.update(name for name, flag in changes.items() if flag == CHANGED)
        unused = frozenset(number for number, used in enumerate(flags[len(self._before) :]) if not used)
        return ready | self._gather_means([name for name in changes if name not in ready]), unused

    def _make_flags(self, after: Tensors, gradient: LocalGradient) -> Tensor:
        if gradient.withdrawn:
            return self._fill(len(self._before) + len(gradient.tensors), WITHDRAWN)
        found = [
            differ(after[n], old) if _has_same_form(after[n], old) else RESHAPED for n, old in self._before.items()
        ]
        if self._device.type == "cpu":
            return torch.tensor([*found, *(tensor is not None for tensor in gradient.tensors)], dtype=torch.uint8)
        flags = [
            flag.view(torch.uint8).view(1) if isinstance(flag, Tensor) else self._fill(1, int(flag)) for flag in found
        ]
        if not gradient.list_unused():
            return torch.cat([*flags, self._fill(len(gradient.tensors), 1)])
        used = torch.tensor([tensor is not None for tensor in gradient.tensors], dtype=torch.uint8)
        return torch.cat([*flags, copy_to_device(used, self._device)])

    def _fill(self, size: int, flag: int) -> Tensor:
        return torch.full((size,), flag, dtype=torch.uint8, device=self._device)

    def _start_mean(self, names: Sequence[str], dtype: torch.dtype) -> Callable[[], Tensors]:
        """Start sending these buffers: if exact, as one row per gradient whose bytes are added to the others' zeros."""
        before = [self._before[name] for name in names]
        sizes, rows = [old.numel() for old in before], len(self._samples) if dtype.is_floating_point else 1
        is_summed = not self._exact and rows > 1 and dtype.itemsize < torch.float64.itemsize
        if is_summed:  # wide enough that a value which is equal on all members stays as it is
            total = torch.zeros(sum(sizes), dtype=torch.float64, device=self._device)
            for position in self._after:
                total.add_(
                    torch.cat(self._flatten(names, position)), alpha=self._samples[position] / sum(self._samples)
                )
            wait = self._group.start_sum(total)
        else:
            table = torch.zeros(rows, sum(sizes), dtype=dtype, device=self._device)
            for position in self._after.keys() & range(rows):
                torch.cat(self._flatten(names, position), out=table[position])
            wait = self._group.start_sum(table.view(torch.uint8))

        def finish() -> Tensors:
            mean = wait().to(dtype) if is_summed else average_buffer(names[0], list(wait().view(dtype)), self._samples)
            parts = mean.split_with_sizes(sizes)
            return {
                n: p if old.dim() == 1 else p.view(old.shape) for n, p, old in zip(names, parts, before, strict=True)
            }

        return finish

    def _flatten(self, names: Sequence[str], position: int) -> list[Tensor]:
        """Return these buffers after a pass, but the earlier value of one that it has reshaped."""
        pairs = ((self._after[position][name], self._before[name]) for name in names)
        return [(new if _has_same_form(new, old) else old).to(self._device).flatten() for new, old in pairs]

    def _gather_means(self, names: Sequence[str]) -> dict[str, Tensor]:
        found = {f"{position}/{name}": after[name] for position, after in self._after.items() for name in names}
        if names and self._group.size > 1:
            messages = self._group.gather(b"".join(encode(copy_to_host(found))) if found else b"")
            found = {key: tensor for message in filter(None, messages) for key, tensor in decode(message).items()}
        positions = range(len(self._samples))
        return {
            name: average_buffer(name, [found[f"{position}/{name}"] for position in positions], self._samples)
            for name in names
        }


def _has_same_form(first: Tensor, other: Tensor) -> bool:
    return (first.dtype, first.shape) == (other.dtype, other.shape)

"""A batch's inputs as single samples without padding, and the samples' outputs as a batch again."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from itertools import cycle, islice

import torch
from torch import Tensor

from ripieno.trainers.training.frozen_cache.operator_traces import Unshared

NO_ROWS = "their inputs or outputs do not have one row for each sample"


@dataclass(frozen=True, slots=True)
class RowLayout:
    """Where the samples and their padding are in the inputs and outputs of frozen blocks.

    Attributes:
        batched: The positions of the inputs with a row for each sample.
        padded: Of those, the ones with padding at the end of their second dimension.
        mask: The position of the attention mask. Without one, `Task.sample_costs` has the lengths.
        fills: By position, the padding of those inputs that have the same one throughout the example.
        token_axes: For each output, the dimensions with padding.
        group: The number of samples that are computed together, if they have `group_shapes` and no padding.
    """

    batched: tuple[int, ...]
    padded: tuple[int, ...] = ()
    mask: int | None = None
    fills: tuple[tuple[int, Tensor], ...] = ()
    token_axes: tuple[tuple[int, ...], ...] = ()
    group: int = 1
    group_shapes: tuple[torch.Size, ...] = ()

    @classmethod
    def from_inputs(cls, inputs: Sequence[Tensor], mask: int | None, costs: Tensor | None) -> RowLayout:
        """Return the layout of an example batch, without `token_axes`. Raises Unshared."""
        position = mask if mask is not None and inputs[mask].dim() == 2 else None
        if not (model := inputs[position or 0]).dim():
            raise Unshared(NO_ROWS)
        if position is not None and not model[:, 0].all():
            raise Unshared("the batches are padded on the left")
        batched = tuple(n for n, tensor in enumerate(inputs) if tensor.shape[:1] == model.shape[:1])
        if model.dim() < 2 or (position is None and costs is None):
            return cls(batched)
        padded = cls(batched, tuple(n for n in batched if inputs[n].shape[:2] == model.shape[:2]), position)
        try:
            paddings = padded._cut_padding(inputs, padded.find_lengths(inputs, costs))
        except Unshared:
            return cls(batched)
        fills = tuple((n, each[0]) for n, each in paddings.items() if len(each) and (each == each[0]).all())
        return (
            replace(padded, fills=fills) if len(fills) >= (len(paddings) if position is None else 1) else cls(batched)
        )

    def with_outputs(self, whole: Sequence[Tensor], shortest: Sequence[Tensor]) -> RowLayout:
        """Return the layout with the axes in which the output of the shortest sample is shorter than its batch's."""
        if any(batch.dim() != row.dim() for batch, row in zip(whole, shortest, strict=True)):
            raise Unshared(NO_ROWS)
        pairs = zip(whole, shortest, strict=True)
        axes = (tuple(n for n in range(1, row.dim()) if row.shape[n] != batch.shape[n]) for batch, row in pairs)
        return replace(self, token_axes=tuple(axes))

    def count_rows(self, inputs: Sequence[Tensor]) -> int:
        """Raises Unshared unless all inputs agree on it."""
        for positions, dimensions in ((self.batched, 1), (self.padded, 2)):
            shapes = {inputs[position].shape[:dimensions] for position in positions}
            if len(shapes) > 1 or any(len(shape) < dimensions or not all(shape) for shape in shapes):
                raise Unshared(NO_ROWS)
        return len(inputs[self.batched[0]])

    def find_lengths(self, inputs: Sequence[Tensor], costs: Tensor | None) -> list[int]:
        """Return each sample's length, or zeros if nothing is padded. Raises Unshared."""
        rows = self.count_rows(inputs)
        if not self.padded:
            return [0] * rows
        first = inputs[self.padded[0]]
        if self.mask is not None:
            places = torch.arange(1, first.shape[1] + 1, device=first.device)
            costs = (inputs[self.mask].ne(0) * places).amax(1).clamp(min=1)
        elif (
            costs is None
            or len(costs) != rows
            or costs.max() != first.shape[1]
            or costs.frac().any()
            or not costs.all()
        ):
            raise Unshared("sample_costs does not give their inputs' lengths")
        paddings = self._cut_padding(inputs, lengths := costs.long().tolist())
        if any((paddings[position] != fill).any() for position, fill in self.fills):
            raise Unshared("an input has more than padding beyond a sample's length")
        return lengths

    def _cut_padding(self, inputs: Sequence[Tensor], lengths: Sequence[int]) -> dict[int, Tensor]:
        first = inputs[self.padded[0]]
        is_padding = (torch.arange(first.shape[1]) >= torch.tensor(lengths)[:, None]).to(first.device)
        return {position: inputs[position][is_padding] for position in self.padded}

    def select_row(self, inputs: Sequence[Tensor], row: int, length: int) -> list[Tensor]:
        """Return one sample's inputs, as a batch of one."""
        selected = [tensor[row : row + 1] if n in self.batched else tensor for n, tensor in enumerate(inputs)]
        return [(each[:, :length] if n in self.padded else each).contiguous() for n, each in enumerate(selected)]

    def stack_rows(self, rows: Sequence[Sequence[Tensor]], size: int) -> list[Tensor]:
        """Return a batch of this size from the inputs of samples with equal shapes, which repeat as needed."""
        columns = zip(*islice(cycle(rows), size), strict=True)
        return [torch.cat(column) if n in self.batched else column[0] for n, column in enumerate(columns)]

    def select_outputs(self, outputs: Sequence[Tensor], row: int, length: int) -> list[Tensor]:
        """Return views of one sample's part of a batch's outputs."""
        return [
            output[(slice(row, row + 1), *(slice(length if n in axes else None) for n in range(1, output.dim())))]
            for output, axes in zip(outputs, self.token_axes, strict=True)
        ]

    def join_rows(
        self, inputs: Sequence[Tensor], rows: Sequence[Sequence[Tensor]], lengths: Sequence[int]
    ) -> list[Tensor]:
        """Return the outputs of the batch, with zeros as padding. Raises Unshared."""
        tokens = inputs[self.padded[0]].shape[1] if self.padded else 0
        joined = [
            first.new_zeros([len(rows), *(tokens if n in axes else first.shape[n] for n in range(1, first.dim()))])
            for first, axes in zip(rows[0], self.token_axes, strict=True)
        ]
        for number, (row, length) in enumerate(zip(rows, lengths, strict=True)):
            for into, output in zip(self.select_outputs(joined, number, length), row, strict=True):
                if (into.shape, into.dtype) != (output.shape, output.dtype):
                    raise Unshared(NO_ROWS)
                into.copy_(output)
        return joined

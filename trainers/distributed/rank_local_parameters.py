"""One rank's own view of a sharded model: a flat vector of just the elements that it owns."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import replace
from itertools import accumulate, pairwise
from typing import Any

import torch
from torch import Tensor

from ripieno.trainers.distributed.cross_host_tensor_transfer import Owner, Range, VectorTransfer
from ripieno.trainers.distributed.distributed_model import GangModel
from ripieno.trainers.distributed.parameter_shards import Shards
from ripieno.trainers.distributed.rank_collectives import Ranks
from ripieno.trainers.optimizing.functional_optimizer import is_elementwise
from ripieno.trainers.optimizing.optimizer_construction import parse_state_name
from ripieno.trainers.optimizing.optimizer_state_serialization import STATE
from ripieno.trainers.tensors.safetensors_encoding import Tensors
from ripieno.trainers.training.worker_context import Context
from ripieno.trainers.weights.flat_parameter_layout import BUFFER, ParameterSlice, is_shardable


def can_shard(model: GangModel, optimizer: Mapping[str, Any], ranks: Ranks) -> bool:
    """Return whether stepping each shard separately is bit-identical to one process. Collective."""
    owned = ranks.all_gather_objects(sum(span.size for owner in model.engine.shards.owners for span in owner.ranges))
    return is_elementwise(model.layout, optimizer) and all(owned) and sum(owned) == model.layout.size


def list_cuts(model: GangModel, ranks: Ranks) -> Tensor:
    """Return every offset in the whole flat vector at which a rank's range begins. Called in all ranks."""
    starts = ranks.all_gather_objects([span.start for owner in model.engine.shards.owners for span in owner.ranges])
    return torch.tensor(sorted({start for rank_starts in starts for start in rank_starts}))


class LocalView:
    """Converts between whole tensors, which are in the first host's shared memory, and this rank's part of them.

    Methods are called in all ranks at once.

    Attributes:
        layout: The model's, with each parameter cut down to this rank's elements, possibly none.
        shards: Reads and writes local vectors.
    """

    def __init__(self, model: GangModel, ranks: Ranks) -> None:
        self.model, self._ranks, whole = model, ranks, model.engine.shards
        self._ranges = sorted((span.start, span.size) for owner in whole.owners for span in owner.ranges if span.size)
        self._before = list(accumulate((size for _, size in self._ranges), initial=0))
        self._starts = list(accumulate((piece.size for piece in model.layout.pieces), initial=0))
        sizes = [self._localize(end) - self._localize(start) for start, end in pairwise(self._starts)]
        pieces = (
            ParameterSlice(p.name, (size,), size, (1,)) for p, size in zip(model.layout.pieces, sizes, strict=True)
        )
        self.layout = replace(model.layout, pieces=tuple(pieces))
        owners = [
            Owner(owner.tensor, [span._replace(start=self._localize(span.start)) for span in owner.ranges])
            for owner in whole.owners
        ]
        single = Ranks(0, 1, ranks.device, first_host_size=1)
        self.shards = Shards(whole.optimizer, VectorTransfer(single, owners), self.layout.size, whole.publish)

    @contextmanager
    def activate(self) -> Iterator[None]:
        """Make the model read and write local vectors instead of whole ones."""
        model = self.model
        whole = model.layout, model.engine.shards
        model.layout, model.engine.shards = self.layout, self.shards
        try:
            yield
        finally:
            model.layout, model.engine.shards = whole

    def scatter(self, windows: Sequence[Tensors], device: torch.device) -> dict[str, Tensor]:
        """Return this rank's copy of a value, which may be split into consecutive windows along its first dimension."""
        local: dict[str, Tensor] = {}
        for key, first in windows[0].items():
            pieces = [window[key] for window in windows if key in window]
            if not is_shardable(key, first):
                local[key] = torch.cat(pieces) if len(pieces) > 1 else first.clone()
                if key.partition("/")[2].startswith(BUFFER):
                    local[key] = local[key].to(device)
                continue
            bounds = list(accumulate(map(len, pieces), initial=self._find_offset(key)))
            size = self._localize(bounds[-1]) - self._localize(bounds[0])
            shard = torch.empty(size, dtype=first.dtype, device=device)
            for piece, (start, end) in zip(pieces, pairwise(bounds), strict=True):
                self._connect(shard, bounds[0], start, end).read(piece)
            if size:
                local[key] = shard
        return local

    def gather(self, local: Tensors, context: Context, window: int = 0, windows: int = 1) -> Tensors:
        """Invert `scatter` for one of `windows` windows. The result is an output of the first rank."""
        own_forms = {key: tensor.to("meta" if is_shardable(key, tensor) else "cpu") for key, tensor in local.items()}
        # A rank has no optimizer state for parameters of which it owns nothing, not even their step count.
        gathered = self._ranks.all_gather_objects(
            {key: tensor for key, tensor in own_forms.items() if tensor.is_meta or not tensor.dim()}
        )
        templates, offsets = dict[str, Tensor](), dict[str, int]()
        for key, tensor in sorted(
            {key: form for forms in (own_forms, *reversed(gathered)) for key, form in forms.items()}.items()
        ):
            if tensor.is_meta:
                whole = torch.empty(
                    sum(len(forms.get(key, ())) for forms in gathered), dtype=tensor.dtype, device="meta"
                )
                parts = whole.tensor_split(windows)
                templates[key], offsets[key] = parts[window], sum(map(len, parts[:window]))
            elif tensor.dim() or window == 0:
                templates[key] = tensor.tensor_split(windows)[window] if tensor.dim() else tensor
        value = context.room(templates)
        for key, tensor in templates.items():
            if key in offsets:
                base = self._find_offset(key)
                start = base + offsets[key]
                self._connect(local.get(key, torch.empty(0)), base, start, start + len(tensor)).write(value[key])
            elif self._ranks.rank == 0:
                value[key].copy_(tensor)
        self._ranks.barrier()
        return value

    def _find_offset(self, key: str) -> int:
        """Return a sharded tensor's offset in the flat vector. Optimizer state may cover only some parameters."""
        name = key.rpartition("/")[2]
        return self._starts[parse_state_name(name)[0]] if name.startswith(STATE) else 0

    def _localize(self, offset: int) -> int:
        """Return how many of this rank's elements lie before an offset of the whole vector."""
        number = bisect_right(self._ranges, offset, key=lambda span: span[0]) - 1
        if number < 0:
            return 0
        start, size = self._ranges[number]
        return self._before[number] + min(size, offset - start)

    def _connect(self, local: Tensor, base: int, start: int, end: int) -> Shards:
        """Pair a local tensor, which begins at `base`, with the window of the whole vector from `start` to `end`."""
        overlaps = ((max(first, start), min(first + size, end)) for first, size in self._ranges)
        before = self._localize(base)
        ranges = [Range(low - start, self._localize(low) - before, high - low) for low, high in overlaps if low < high]
        return Shards(self.shards.optimizer, VectorTransfer(self._ranks, [Owner(local, ranges)]), end - start)

"""The DDP and FSDP2 backends, which use a torch optimizer on the module's own parameters."""

from __future__ import annotations

from typing import Any, cast

import torch
from torch import Tensor, nn
from torch.autograd.graph import register_multi_grad_hook
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import FSDPModule, fully_shard
from torch.distributed.tensor import DTensor
from torch.nn.parallel import DistributedDataParallel
from torch.utils._pytree import tree_leaves

from ripieno.trainers.distributed.backend_config import TrainerSettings
from ripieno.trainers.distributed.backend_interface import Backend
from ripieno.trainers.distributed.cross_host_tensor_transfer import Owner, Range, VectorTransfer
from ripieno.trainers.distributed.model_with_loss import LossModule, find_fsdp_blocks
from ripieno.trainers.distributed.parameter_shards import Shards, iter_offsets
from ripieno.trainers.distributed.rank_collectives import Ranks
from ripieno.trainers.distributed.rank_optimizer_construction import build_gang_optimizer
from ripieno.trainers.weights.flat_parameter_layout import Layout, ParameterSlice


def build_ddp_backend(module: LossModule, layout: Layout, training: TrainerSettings, ranks: Ranks) -> Backend:
    """Wrap a module with the given layout in DDP. Every rank holds the whole model."""
    module.to(ranks.device)
    trained = module.list_trainable()
    owners = (
        Owner(parameter, (Range(start, 0, piece.size),))
        for parameter, piece, start in zip(trained, layout.pieces, iter_offsets(layout.pieces), strict=True)
    )
    optimizer = build_gang_optimizer(training, layout, trained)
    shards = Shards(optimizer, VectorTransfer(ranks, owners, replicated=True), layout.size)
    dense = all(buffer.layout == torch.strided for buffer in module.buffers())  # sparse buffers cannot be broadcast
    options: dict[str, Any] = {} if dense else {"broadcast_buffers": False}  # torch 2.13 warns about either value
    model = DistributedDataParallel(module, find_unused_parameters=True, init_sync=False, **options)
    return Backend(model, shards)


def build_fsdp_backend(module: LossModule, layout: Layout, training: TrainerSettings, ranks: Ranks) -> Backend:
    """Shard a module with FSDP2, which gathers one block at a time. `layout` describes the unsharded module.

    Source: Zhao et al. 2023, PyTorch FSDP, arXiv:2304.11277; `torch.distributed.fsdp.fully_shard`.
    """
    mesh = init_device_mesh(ranks.device.type, (ranks.size,))
    for block in find_fsdp_blocks(module):  # only one block at a time is whole
        module.load(block.parameters())
        fully_shard(block, mesh=mesh)
    module.load(module.parameters())
    root = fully_shard(module, mesh=mesh)
    if hasattr(root, "set_reduce_scatter_unused_params"):
        root.set_reduce_scatter_unused_params(True)
    else:  # older versions of torch
        for unit in (child for child in module.modules() if isinstance(child, FSDPModule)):
            unit.register_forward_hook(_zero_unused_gradients, prepend=True)
    trained = module.list_trainable()
    owners = (
        Owner(parameter, (_get_shard_range(piece, start, ranks),))
        for parameter, piece, start in zip(trained, layout.pieces, iter_offsets(layout.pieces), strict=True)
    )

    def publish() -> None:
        """Reshard, because a forward pass without a backward pass leaves stale gathered parameters."""
        for child in module.modules():
            if isinstance(child, FSDPModule):
                child.reshard()

    optimizer = build_gang_optimizer(training, layout, trained)
    shards = Shards(optimizer, VectorTransfer(ranks, owners), layout.size, publish=publish)
    return FsdpBackend(module, shards)


class FsdpBackend(Backend):
    """Frees its shards as FSDP frees gathered parameters: by resizing their storage, which keeps all views valid."""

    def __init__(self, model: nn.Module, shards: Shards) -> None:
        super().__init__(model, shards)
        self._freed: list[tuple[torch.UntypedStorage, int]] = []

    def free_weights(self) -> None:
        for tensor, _ in () if self._freed else self.shards.owners:
            storage = cast(DTensor, tensor).to_local().untyped_storage()
            self._freed.append((storage, storage.size()))
            storage.resize_(0)

    def allocate_weights(self) -> None:
        while self._freed:
            storage, size_bytes = self._freed.pop()
            storage.resize_(size_bytes)


def _zero_unused_gradients(unit: nn.Module, inputs: object, output: object) -> None:
    """Give an FSDP unit's gathered parameters zero gradients when its backward pass begins.

    FSDP reduces only the parameters that have a gradient, and these must be the same on all ranks.
    """
    gathered = [each for each in unit.parameters() if each.requires_grad and not isinstance(each, DTensor)]

    def fill(_: Tensor) -> None:
        for parameter in gathered:
            if parameter.grad is None:
                parameter.grad = torch.zeros_like(parameter)

    outputs = [leaf for leaf in tree_leaves(output) if isinstance(leaf, Tensor) and leaf.requires_grad]
    register_multi_grad_hook(outputs, fill, mode="any")


def _get_shard_range(piece: ParameterSlice, start: int, ranks: Ranks) -> Range:
    """Return this rank's range of a parameter, split along dimension 0 as by torch.chunk."""
    rows = piece.shape[0] if piece.shape else 1
    per_rank, row = -(-rows // ranks.size), piece.size // max(rows, 1)
    first = min(ranks.rank * per_rank, rows)
    return Range(start + first * row, 0, (min(first + per_rank, rows) - first) * row)

"""The DDP and FSDP2 backends, which use a torch optimizer on the module's own parameters."""

from __future__ import annotations

from contextlib import AbstractContextManager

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
from ripieno.trainers.mixed_precision import autocast
from ripieno.trainers.optimizing.optimizer_construction import step_once
from ripieno.trainers.weights.flat_parameter_layout import Layout, ParameterSlice


class TorchBackend:
    """A `Backend` for DDP and FSDP."""

    def __init__(self, model: nn.Module, shards: Shards, training: TrainerSettings, device: torch.device) -> None:
        self.model, self.shards = model, shards
        self._training, self._device = training, device
        self._trained = [parameter for group in shards.optimizer.param_groups for parameter in group["params"]]

    def pass_context(self) -> AbstractContextManager[object]:
        return autocast(self._training.precision, self._device)

    def backward(self, loss: Tensor) -> None:
        torch.autograd.backward(loss)

    def step(self, divisor: float = 1.0) -> None:
        for parameter in self._trained if divisor != 1 else ():
            if parameter.grad is not None:
                parameter.grad.div_(divisor)
        self._training.prepare_step(self._trained)
        step_once(self.shards.optimizer)
        self.shards.optimizer.zero_grad()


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
    model = DistributedDataParallel(module, find_unused_parameters=True, broadcast_buffers=dense, init_sync=False)
    return TorchBackend(model, shards, training, ranks.device)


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
    return TorchBackend(module, shards, training, ranks.device)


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

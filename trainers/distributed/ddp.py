"""The DistributedDataParallel backend: every rank holds the whole model."""

from __future__ import annotations

import torch
from torch.nn.parallel import DistributedDataParallel

from ripieno.trainers.distributed.backend import Backend
from ripieno.trainers.distributed.loss_module import LossModule
from ripieno.trainers.distributed.optimizer import build_gang_optimizer
from ripieno.trainers.distributed.parameter_shards import Shards, iter_offsets
from ripieno.trainers.distributed.rank_collectives import Ranks
from ripieno.trainers.distributed.settings import Training
from ripieno.trainers.distributed.torch_backend import TorchBackend
from ripieno.trainers.distributed.vector_transfer import Owner, Range, VectorTransfer
from ripieno.trainers.weights.flat_layout import Layout


def build_ddp_backend(module: LossModule, layout: Layout, training: Training, ranks: Ranks) -> Backend:
    """Wrap a module with the given layout in DDP."""
    module.to(ranks.device)
    trained = module.trained()
    owners = (
        Owner(parameter, (Range(start, 0, piece.size),))
        for parameter, piece, start in zip(trained, layout.pieces, iter_offsets(layout.pieces), strict=True)
    )
    optimizer = build_gang_optimizer(training, layout, trained)
    shards = Shards(optimizer, VectorTransfer(ranks, owners, replicated=True), layout.size)
    dense = all(buffer.layout == torch.strided for buffer in module.buffers())  # sparse buffers cannot be broadcast
    model = DistributedDataParallel(module, find_unused_parameters=True, broadcast_buffers=dense, init_sync=False)
    return TorchBackend(model, shards, training, ranks.device)

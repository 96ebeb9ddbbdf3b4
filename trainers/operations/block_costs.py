"""The cost of each training batch of an epoch, from `Task.sample_costs`."""

from __future__ import annotations

from collections.abc import Mapping

import msgspec
import torch

from ripieno.trainers.operations.operation_interface import Json, Outputs
from ripieno.trainers.tensors.safetensors_encoding import Tensors
from ripieno.trainers.training.epoch_batches import count_blocks, count_kept_samples
from ripieno.trainers.training.worker_context import Context


class CostParams(msgspec.Struct, frozen=True):
    epoch: int
    batch_size: int
    drop_last: bool


def compute_block_costs(inputs: Mapping[str, Tensors], params: Mapping[str, Json], context: Context) -> Outputs:
    """Output "costs", unless the task gives none.

    Its tensor "blocks", float64 [blocks, 3], has each batch's cost if it is padded to its longest sample, if it is
    packed, and if all samples cost the same.

    Raises:
        CostsInvalid, OrderInvalid.
    """
    request = msgspec.convert(params, CostParams)
    costs = context.sample_costs()
    if costs is None:
        return {}, {}
    samples = count_kept_samples(len(costs), request.batch_size, request.drop_last)
    blocks = count_blocks(samples, request.batch_size)
    ordered = costs[context.order(request.epoch)[:samples]]
    owners = (torch.arange(samples) // request.batch_size).clamp(max=blocks - 1)  # a single leftover joins the last
    counts = torch.bincount(owners).double()
    longest = torch.zeros(blocks, dtype=torch.float64).scatter_reduce(0, owners, ordered, "amax")
    table = torch.stack([counts * longest, torch.bincount(owners, ordered), counts], dim=1)
    return {"costs": {"blocks": table}}, {}

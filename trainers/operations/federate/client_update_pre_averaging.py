"""Ordinary local updates of several simulated clients, averaged on the worker so that only one model is uploaded."""

from __future__ import annotations

from collections.abc import Mapping
from math import nan
from typing import Any

import msgspec
import torch
from torch import Tensor

from ripieno.trainers.errors import ClientDiverged, ClientTooSmall, WeightsMismatch
from ripieno.trainers.operations.federate.local_client_training import run_local_update
from ripieno.trainers.operations.operation_interface import Json, Outputs
from ripieno.trainers.tensors.deterministic_sums import add_to
from ripieno.trainers.tensors.safetensors_encoding import Tensors
from ripieno.trainers.training.worker_context import Context


class MeanUpdate(msgspec.Struct, frozen=True):
    """Parameters of the "mean_update" operation.

    Attributes:
        clients: The clients' indices in the partition.
        first_id: The work id that seeds the first client. The other clients use the following ids.
        local: The first client's parameters of "local_update", except `model`.
        equal: Weight all clients equally instead of by loss weight.
    """

    clients: list[int]
    first_id: int
    local: dict[str, Any]
    model: dict[str, Any]
    equal: bool = False


def run_mean_update(inputs: Mapping[str, Tensors], params: Mapping[str, Json], context: Context) -> Outputs:
    """Train each client as `run_local_update` does, and output the weighted "mean" of those that did not fail.

    Metrics: <name>.<client> for each metric of `run_local_update`. A client that is too small has only a weight of 0,
    and one that diverged has a NaN loss.

    Exact: Sums in float64 and rounds once. Integer buffers are those of the first client.
    """
    request = msgspec.convert(params, MeanUpdate)
    sums: dict[str, Tensor] = {}
    dtypes: dict[str, torch.dtype] = {}
    metrics: dict[str, float] = {}
    total = 0.0
    for work_id, client in enumerate(request.clients, start=request.first_id):
        simulated = {**request.local["simulated"], "number": client}
        own = {**request.local, "client": str(client), "simulated": simulated, "model": request.model}
        try:
            outputs, found = run_local_update(inputs, own, context.for_work(work_id))
        except ClientTooSmall:
            found = {"weight": 0.0}
        except ClientDiverged:
            found = {"weight": 1.0, "loss": nan}
        else:
            weight = 1.0 if request.equal else found["weight"]
            total += weight
            for name, tensor in outputs["update"].items():
                dtypes[name] = tensor.dtype
                _accumulate(sums, name, tensor, weight)
        metrics |= {f"{name}.{client}": value for name, value in found.items()}
    mean = {name: one.div_(total).to(dtypes[name]) if one.is_floating_point() else one for name, one in sums.items()}
    return {"mean": mean}, metrics


def _accumulate(sums: dict[str, Tensor], name: str, tensor: Tensor, weight: float) -> None:
    """Add a floating-point tensor to its weighted sum, or keep the first of any other. Raises WeightsMismatch."""
    if name not in sums:
        floating = tensor.is_floating_point()
        sums[name] = torch.full(tensor.shape, -0.0, dtype=torch.float64) if floating else tensor.clone()
    if tensor.shape != sums[name].shape:
        raise WeightsMismatch(name, f"shape {list(sums[name].shape)}", f"shape {list(tensor.shape)}")
    if tensor.is_floating_point():
        add_to(sums[name].view(-1), tensor.cpu().reshape(-1), weight)

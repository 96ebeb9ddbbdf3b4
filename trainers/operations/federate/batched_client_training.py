"""Local training of several simulated clients in one work item, and averaging of their updates before the upload."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from math import isfinite, nan
from typing import Any, Literal, NoReturn

import msgspec
import torch
from torch import Tensor, nn

from ripieno.trainers.data.client_partition import Partition
from ripieno.trainers.errors import ClientDiverged, ClientTooSmall, WeightsMismatch
from ripieno.trainers.hooks.step_hooks import LoopHooks, has_step_hooks
from ripieno.trainers.models.flat_parameters import FlatModel
from ripieno.trainers.operations.federate.client_state import enter_client
from ripieno.trainers.operations.federate.local_client_training import (
    LocalTraining,
    compute_client_metrics,
    descend,
    run_local_update,
    train_client,
)
from ripieno.trainers.operations.operation_interface import Json, Outputs
from ripieno.trainers.tasks.federated_client import provide_client
from ripieno.trainers.tensors.deterministic_sums import add_to, squared_distance
from ripieno.trainers.tensors.safetensors_encoding import Tensors
from ripieno.trainers.training.local_training_results import TrainingPlan, TrainingResult
from ripieno.trainers.training.subset_loader import SubsetLoader
from ripieno.trainers.training.training_step import TrainingStep
from ripieno.trainers.training.vmap_client_training import train_stacked
from ripieno.trainers.training.vmap_forward_backward import require_constant_buffers, should_vmap
from ripieno.trainers.training.worker_context import Context
from ripieno.trainers.weights.flat_parameter_layout import PARAMETERS


class LocalUpdatesParams(LocalTraining, frozen=True, kw_only=True):
    """Parameters of the "local_updates" operation.

    Attributes:
        clients: The clients' indices in the partition.
        first_id: The work id that seeds the first client. The other clients use the following ids.
        summed: Return only the sum of the clients' weights, "weighted" by loss weight or "equal". "" returns each one.
        factors: By client, a further factor on its weight in the sum.
    """

    clients: list[int]
    first_id: int
    partition: Partition
    summed: Literal["", "weighted", "equal"] = ""
    factors: dict[str, float] = msgspec.field(default_factory=dict)


def run_local_updates(inputs: Mapping[str, Tensors], params: Mapping[str, Json], context: Context) -> Outputs:
    """Train several clients from the input "weights".

    Outputs "updates", [clients, P] under "parameters". With `summed` it outputs "sum" instead: float64 [P], Σ nᵢ·yᵢ
    over the clients that have a positive weight and did not diverge.

    Metrics: <name>.<client> for each metric of `local_update`, also for diverged clients.

    Raises:
        NotVectorizable, PartitionImpossible, LabelsMissing.
    Exact: Equals one work item per client up to rounding and dropout masks, and bit for bit if the model is not
        vectorized and has no convolutions.
    """
    request = msgspec.convert(params, LocalUpdatesParams)
    model, initial = context.model(request.model), inputs["weights"][PARAMETERS]
    model.load(inputs["weights"])
    samples, context = context.clients(request.partition), replace(context, interrupted=lambda: False)
    data = [
        request.make_loader(str(client), samples[client], context.for_work(id_))
        for id_, client in enumerate(request.clients, start=request.first_id)
    ]
    train = _train_vectorized if should_vmap(model, context) and _is_plain(request, context) else _train_sequentially
    trained = train(model, inputs["weights"], data, request, context)
    shape, dtype = ((len(initial),), torch.float64) if request.summed else ((len(data), len(initial)), initial.dtype)
    answer = context.room({PARAMETERS: torch.empty(shape, dtype=dtype, device="meta")})
    into = answer[PARAMETERS].fill_(-0.0) if request.summed else answer[PARAMETERS]
    metrics: dict[str, float] = {}
    for row, (result, weights) in enumerate(trained):
        norm2 = squared_distance(weights, initial) if isfinite(result.batches[-1].loss) else nan
        found = compute_client_metrics(request, result, data[row], norm2)
        metrics |= {f"{name}.{request.clients[row]}": metric for name, metric in found.items()}
        if not request.summed:
            into[row] = weights
        elif found["weight"] and isfinite(found["loss"]) and isfinite(norm2):
            weight = 1.0 if request.summed == "equal" else found["weight"]
            add_to(into, weights, weight * request.factors.get(str(request.clients[row]), 1.0))
    return {"sum" if request.summed else "updates": answer}, metrics


def _is_plain(request: LocalTraining, context: Context) -> bool:
    """Return whether the step has none of the options that the vectorized pass lacks."""
    return not (request.changes_gradient or request.micro_batch_size or has_step_hooks(context.task))


class _ClientNeeded(BaseException):
    """The task asked for its client in a vectorized pass. Its own `except Exception` must not catch this."""


def _refuse_client() -> NoReturn:
    raise _ClientNeeded


def _train_vectorized(
    model: FlatModel, weights: Tensors, clients: Sequence[SubsetLoader], request: LocalUpdatesParams, context: Context
) -> Iterator[tuple[TrainingResult, Tensor]]:
    """Train the clients with vmap. Return each one's result and final parameters. Raises NotVectorizable."""
    rows = weights[PARAMETERS].new_empty((len(clients), len(weights[PARAMETERS])))
    plan = TrainingPlan(request.epochs, request.optimizer, request.proximal)
    try:
        with (clients[0].context if request.round else context).randomness(), provide_client(_refuse_client):
            trained = train_stacked(model, context, clients, plan, rows, request.steps, request.get_scheduled(context))
    except _ClientNeeded:
        return _train_sequentially(model, weights, clients, request, context)
    return zip(trained, rows, strict=True)


def _train_sequentially(
    model: FlatModel, weights: Tensors, clients: Sequence[SubsetLoader], request: LocalUpdatesParams, context: Context
) -> Iterator[tuple[TrainingResult, Tensor]]:
    """Train the clients sequentially, yielding the same as `_train_vectorized`.

    Convolutions use channels-last format, which saves an eighth of the CPU time, unless the model fails with it, for
    example in `view`.
    """

    def train(number: int, client: SubsetLoader, *, channels_last: bool) -> TrainingResult:
        model.load(weights)
        if channels_last:
            model.put_channels_last()
        optimizer, hooks = reused or model.optimizer(request.optimizer), LoopHooks(model, context, {}, local=True)
        step = TrainingStep(model, request, client.context, optimizer, hooks, proximal=request.proximal)
        if reused:
            step.step_optimizer = descend
        with enter_client(str(number), request.round, model, weights):
            return train_client(step, request, client)

    reused = model.optimizer(request.optimizer) if request.uses_plain_sgd(context) else None  # it has no state
    channels_last = any(isinstance(layer, nn.Conv2d) for layer in model.module.modules())
    for number, client in zip(request.clients, clients, strict=True):
        try:
            result = train(number, client, channels_last=channels_last)
        except RuntimeError:
            if not channels_last:
                raise
            channels_last = False
            result = train(number, client, channels_last=False)
        require_constant_buffers(model, weights)
        yield result, model.weights()[PARAMETERS]


class MeanUpdate(msgspec.Struct, frozen=True):
    """Parameters of the "mean_update" operation.

    Attributes:
        clients: The clients' indices in the partition.
        first_id: The work id that seeds the first client. The other clients use the following ids.
        local: The first client's parameters of "local_update", except `model`.
        equal: Weight all clients equally instead of by loss weight.
        factors: By client, a further factor on its weight.
    """

    clients: list[int]
    first_id: int
    local: dict[str, Any]
    model: dict[str, Any]
    equal: bool = False
    factors: dict[str, float] = {}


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
        client_params = {**request.local, "client": str(client), "simulated": simulated, "model": request.model}
        try:
            outputs, found = run_local_update(inputs, client_params, context.for_work(work_id))
        except ClientTooSmall:
            found = {"weight": 0.0}
        except ClientDiverged:
            found = {"weight": 1.0, "loss": nan}
        else:
            weight = (1.0 if request.equal else found["weight"]) * request.factors.get(str(client), 1.0)
            total += weight
            for name, tensor in outputs["update"].items():
                dtypes[name] = tensor.dtype
                _accumulate(sums, name, tensor, weight)
        metrics |= {f"{name}.{client}": value for name, value in found.items()}
    mean = {name: t.div_(total).to(dtypes[name]) if t.is_floating_point() else t for name, t in sums.items()}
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

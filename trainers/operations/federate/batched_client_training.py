"""Local training of several simulated clients in one work item, and averaging of their updates before the upload."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from functools import partial
from math import isfinite, nan
from typing import Any, Literal, TypeAlias

import msgspec
import torch
from torch import nn

from ripieno._shared.pass_sizes import TRAINING
from ripieno.trainers.aggregation.running_mean import RunningMean
from ripieno.trainers.data.client_partition import Partition
from ripieno.trainers.errors import ClientDiverged, ClientTooSmall
from ripieno.trainers.hooks.step_hooks import LoopHooks, has_step_hooks
from ripieno.trainers.models.flat_parameters import FlatModel
from ripieno.trainers.operations.federate.client_state import enter_client
from ripieno.trainers.operations.federate.local_client_training import (
    LocalTraining,
    compute_client_metrics,
    train_client,
    train_local_update,
)
from ripieno.trainers.operations.operation_interface import Json, Outputs
from ripieno.trainers.tensors.deterministic_sums import add_to, squared_distance
from ripieno.trainers.tensors.kept_values import download_joined
from ripieno.trainers.tensors.safetensors_encoding import Tensors
from ripieno.trainers.training.batch_division import is_out_of_memory
from ripieno.trainers.training.local_training_results import TrainingPlan, TrainingResult
from ripieno.trainers.training.subset_loader import SubsetLoader
from ripieno.trainers.training.training_step import TrainingStep
from ripieno.trainers.training.vmap_client_training import train_stacked
from ripieno.trainers.training.vmap_forward_backward import (
    ClientNeeded,
    find_batch_norms,
    forbid_client,
    list_statistics,
    require_constant_buffers,
    should_vmap,
)
from ripieno.trainers.training.worker_context import Context
from ripieno.trainers.weights.flat_parameter_layout import PARAMETERS

_Clients: TypeAlias = Sequence[tuple[int, SubsetLoader]]
"""Each client's index in the partition, and its data."""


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
    over the clients that have a positive weight and did not diverge. BatchNorm's buffers are stacked or summed
    likewise, except that a sum has the integer buffers of its first client.

    Metrics: <name>.<client> for each metric of `local_update`, also for diverged clients. A client that is too small
    for BatchNorm has only a weight of 0.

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
    usable = [
        row
        for row, client in enumerate(data)
        if not _is_too_small(model, inputs["weights"], request.clients[row], client, request, context)
    ]
    clients = [(request.clients[row], data[row]) for row in usable]
    is_vectorized = clients and should_vmap(model, context) and _is_plain(request, context)
    train = _train_vectorized if is_vectorized else _train_sequentially
    trained = train(model, inputs["weights"], clients, request, context)
    changing = {name: inputs["weights"][name] for name in (PARAMETERS, *list_statistics(model))}
    answer = _allocate_answer(changing, request, context)
    metrics = {f"weight.{request.clients[row]}": 0.0 for row in sorted(set(range(len(data))) - set(usable))}
    is_first = True
    for row, (result, weights) in zip(usable, trained, strict=True):
        norm2 = squared_distance(weights[PARAMETERS], initial) if isfinite(result.batches[-1].loss) else nan
        found = compute_client_metrics(request, result, data[row], norm2)
        metrics |= {f"{name}.{request.clients[row]}": metric for name, metric in found.items()}
        if not request.summed:
            for name, into in answer.items():
                into[row] = weights[name]
        elif found["weight"] and isfinite(found["loss"]) and isfinite(norm2):
            weight = 1.0 if request.summed == "equal" else found["weight"]
            weight *= request.factors.get(str(request.clients[row]), 1.0)
            for name, into in answer.items():
                if into.is_floating_point():
                    add_to(into.view(-1), weights[name].reshape(-1), weight)
                elif is_first:
                    into.copy_(weights[name])
            is_first = False
    return {"sum" if request.summed else "updates": answer}, metrics


def _allocate_answer(changing: Tensors, request: LocalUpdatesParams, context: Context) -> Tensors:
    """Return zeros for the sum of these tensors, or for a row of them per client."""
    like = {}
    for name, tensor in changing.items():
        shape = tensor.shape if request.summed else (len(request.clients), *tensor.shape)
        is_sum = request.summed and tensor.is_floating_point()
        like[name] = torch.empty(shape, dtype=torch.float64 if is_sum else tensor.dtype, device="meta")
    answer = context.room(like)
    for tensor in answer.values():
        tensor.fill_(-0.0)
    return answer


def _is_plain(request: LocalTraining, context: Context) -> bool:
    """Return whether the step has none of the options that the vectorized pass lacks."""
    is_divided = request.micro_batch_size or TRAINING in context.division.sizes
    return not (request.changes_gradient or is_divided or has_step_hooks(context.task))


def _is_too_small(
    model: FlatModel, weights: Tensors, number: int, client: SubsetLoader, request: LocalUpdatesParams, context: Context
) -> bool:
    """Return whether BatchNorm rejects the client's only sample, which must not fail the other clients."""
    if len(client.indices) > 1 or not find_batch_norms(model):
        return False
    try:
        next(_train_sequentially(model, weights, [(number, client)], request, context))
    except ValueError:
        return True
    finally:
        model.load(weights)
    return False


def _train_vectorized(
    model: FlatModel, weights: Tensors, clients: _Clients, request: LocalUpdatesParams, context: Context
) -> Iterator[tuple[TrainingResult, Tensors]]:
    """Train the clients with vmap. Return each one's result and final weights. Raises NotVectorizable."""
    rows = weights[PARAMETERS].new_empty((len(clients), len(weights[PARAMETERS])))
    plan = TrainingPlan(request.epochs, request.optimizer, request.proximal)
    data = [client for _, client in clients]
    try:
        with (data[0].context if request.round else context).randomness(), forbid_client():
            trained, statistics = train_stacked(
                model, context, data, plan, rows, request.steps, request.get_scheduled(context)
            )
    except ClientNeeded:
        return _train_sequentially(model, weights, clients, request, context)
    except Exception as error:
        context.division.forbid_stacking(error, request.batch_size)
        raise
    stacked = {PARAMETERS: rows, **statistics}
    return ((result, {name: stacked[name][row] for name in stacked}) for row, result in enumerate(trained))


def _train_sequentially(
    model: FlatModel, weights: Tensors, clients: _Clients, request: LocalUpdatesParams, context: Context
) -> Iterator[tuple[TrainingResult, Tensors]]:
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
        with enter_client(str(number), request.round, model, weights):
            return train_client(step, request, client)

    reused = model.optimizer(request.optimizer) if request.uses_plain_sgd(context) else None  # it has no state
    channels_last = any(isinstance(layer, nn.Conv2d) for layer in model.module.modules())
    statistics = list_statistics(model)
    for number, client in clients:
        try:
            result = train(number, client, channels_last=channels_last)
        except RuntimeError as error:
            if not channels_last or is_out_of_memory(error):
                raise
            channels_last = False
            result = train(number, client, channels_last=False)
        require_constant_buffers(model, weights, statistics)
        yield result, model.weights()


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

    Exact: See `RunningMean`.
    """
    outputs, metrics = train_mean_update(inputs, params, context)
    return {"mean": download_joined(outputs["mean"])}, metrics


def train_mean_update(inputs: Mapping[str, Tensors], params: Mapping[str, Json], context: Context) -> Outputs:
    """Do as `run_mean_update`, but leave the mean on the device if the received weights have room there."""
    request = msgspec.convert(params, MeanUpdate)
    weights = context.upload_weights(inputs["weights"])
    work = partial(_average_clients, weights, request, context)
    model = context.find_model_with_base(request.model)
    return work() if model is None else model.run_checking_base_once(weights, work)


def _average_clients(weights: Tensors, request: MeanUpdate, context: Context) -> Outputs:
    mean = RunningMean(None if context.device.type == "cpu" else weights[PARAMETERS])
    metrics: dict[str, float] = {}
    for work_id, client in enumerate(request.clients, start=request.first_id):
        simulated = {**request.local["simulated"], "number": client}
        params = {**request.local, "client": str(client), "simulated": simulated, "model": request.model}
        try:
            outputs, found = train_local_update(
                {"weights": weights}, params, context.begin_work(work_id), checks_buffers=True
            )
        except ClientTooSmall:
            found = {"weight": 0.0}
        except ClientDiverged:
            found = {"weight": 1.0, "loss": nan}
        else:
            weight = (1.0 if request.equal else found["weight"]) * request.factors.get(str(client), 1.0)
            mean.add(outputs["update"], weight)
            del outputs  # before the next client trains
        metrics |= {f"{name}.{client}": value for name, value in found.items()}
    return {"mean": mean.finish()}, metrics

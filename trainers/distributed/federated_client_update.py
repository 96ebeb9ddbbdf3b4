"""The gang version of a federated client's local update."""

from __future__ import annotations

from collections.abc import Mapping
from itertools import chain

import msgspec
import torch

from ripieno.trainers.distributed.distributed_model import Gang
from ripieno.trainers.distributed.train_and_eval_steps import allocate_result, parse_training, run_gang_step, seed_rank
from ripieno.trainers.operations.federate.local_update import (
    LocalUpdateParams,
    check_client_metrics,
    make_client_loader,
    require_positive_weight,
)
from ripieno.trainers.operations.operation_type import Json, Outputs
from ripieno.trainers.tensors.deterministic_sums import squared_distance
from ripieno.trainers.tensors.safetensors_encoding import Tensors
from ripieno.trainers.training.backward import BackwardOptions
from ripieno.trainers.training.local_training import TrainingResult
from ripieno.trainers.training.worker_context import Context
from ripieno.trainers.weights.flat_layout import PARAMETERS, select_mutable


def run_local_update(
    inputs: Mapping[str, Tensors], params: Mapping[str, Json], context: Context, gang: Gang
) -> Outputs:
    """Run the "local_update" operation with each batch split among the ranks.

    Control variates, the proximal term and DP-SGD are not supported.

    Raises:
        ClientDiverged, ClientTooSmall, WeightsMismatch.
    Exact: equals one process up to summation order.
    """
    request, ranks, weights = msgspec.convert(params, LocalUpdateParams), gang.ranks, inputs["weights"]
    assert not request.control, "control variates need a single-process worker"
    assert not request.proximal, "the proximal term needs a single-process worker"
    assert request.privacy is None, "DP-SGD needs a single-process worker"
    training = msgspec.structs.replace(parse_training(params), optimizer=request.optimizer)
    data = make_client_loader(request, context)
    model = gang.model(request.model, training, context, weights)
    model.load(weights)
    model.engine.shards.read_optimizer_state({})
    steps: list[tuple[float, float]] = []
    with seed_rank(context, ranks):
        for batch in chain.from_iterable(map(data.steps, range(request.epochs))):
            lost, weight, interrupted = run_gang_step(model, batch, BackwardOptions(), 1.0, context, ranks).tolist()
            steps.append((lost / weight if weight else 0.0, weight))
            if interrupted or len(steps) == request.stop_after:
                break
    losses, counted = torch.tensor(steps, dtype=torch.float64).unbind(1)
    trained = TrainingResult(losses, counted, data.batches)
    require_positive_weight(request, trained)
    update = allocate_result(model, select_mutable(weights), context, ranks)
    model.engine.shards.write(update[PARAMETERS])
    ranks.barrier()
    norm2 = ranks.broadcast_object(
        squared_distance(update[PARAMETERS], weights[PARAMETERS]) if ranks.rank == 0 else None
    )
    return {"update": update}, check_client_metrics(request, trained, len(data.indices), norm2)

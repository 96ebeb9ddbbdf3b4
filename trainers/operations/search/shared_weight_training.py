"""Initialization and training of the weights that architectures share in AutoHAS."""

from __future__ import annotations

from collections.abc import Mapping
from math import isfinite
from typing import Any

import msgspec
from torch import Tensor

from ripieno.trainers.models.supernet_weight_slicing import (
    SubnetMapping,
    extract_subnet,
    get_group_weights,
    grow_supernet,
    replace_group_weights,
    scatter_subnets,
)
from ripieno.trainers.operations.operation_interface import Json, Outputs
from ripieno.trainers.rng_seeding import derive_seed
from ripieno.trainers.tensors.safetensors_encoding import Tensors
from ripieno.trainers.training.batch_sequence import BatchSequence
from ripieno.trainers.training.training_loop_options import TrainOptions
from ripieno.trainers.training.training_step import TrainingStep
from ripieno.trainers.training.worker_context import Context
from ripieno.trainers.weights.flat_parameter_layout import PARAMETERS


class SharedWeightsParams(TrainOptions, frozen=True, kw_only=True):
    """Train each of `models` for `steps` steps from batch `block` of `epoch`, with a new optimizer.

    Attributes:
        draw: Seeds the initial weights.
        models: The `Task.model` arguments of the sampled architectures.
        first_models: The architectures that new shared weights cover. Required if there is no input "shared".
        groups: Each model's weight-sharing group. None puts all in one group.
    """

    draw: int
    epoch: int
    block: int
    steps: int
    models: list[dict[str, Any]]
    first_models: list[dict[str, Any]]
    optimizer: dict[str, Any]
    groups: list[str] | None = None


def train_shared_weights(inputs: Mapping[str, Tensors], params: Mapping[str, Json], context: Context) -> Outputs:
    """Train the input "shared", or new shared weights, and output "shared"; see `supernet`.

    Each model trains a copy of its slice, and overlapping elements are averaged. For one SGD step this equals a step on
    the mean gradient. Models with a non-finite loss or weights are left out.

    Metrics: used (the number of models averaged), steps (in total) and loss (the mean of their last batches, if any).

    Raises:
        OptimizerInvalid: The optimizer cannot be created.
    Exact: Elements that no model uses stay bit-identical, regardless of momentum and weight decay.
    Cost: models · steps sequential steps. Initialization builds each of `first_models` twice.
    """
    request = msgspec.convert(params, SharedWeightsParams)
    shared = inputs["shared"] if "shared" in inputs else _initialize_shared(request, context)
    sequence = BatchSequence(request.epoch, request.block, request.batch_size, request.steps, request.drop_last)
    parts: dict[str, list[tuple[SubnetMapping, Tensor]]] = {}
    losses, steps = [], 0
    for arguments, group in zip(request.models, request.groups or [""] * len(request.models), strict=True):
        model = context.new_model(arguments)
        grown = grow_supernet(get_group_weights(shared, group), model)
        shared = replace_group_weights(shared, group, grown)
        outline = SubnetMapping.from_model(model)
        model.load({**model.weights(), PARAMETERS: extract_subnet(grown, outline)})
        with context.randomness():
            own = sequence.train(TrainingStep(model, request, context, model.optimizer(request.optimizer)))
        steps += sum(map(isfinite, own))
        flat = model.weights()[PARAMETERS]
        if isfinite(sum(own)) and bool(flat.isfinite().all()):
            parts.setdefault(group, []).append((outline, flat))
            losses.append(own[-1] if own else 0.0)
    for group, trained in parts.items():
        shared = replace_group_weights(shared, group, scatter_subnets(get_group_weights(shared, group), trained))
    metrics = {
        "used": float(len(losses)),
        "steps": float(steps),
        **({"loss": sum(losses) / len(losses)} if losses and request.steps else {}),
    }
    return {"shared": shared}, metrics


def _initialize_shared(request: SharedWeightsParams, context: Context) -> Tensors:
    """Initialize the shared weights from the largest architecture down. Among equal sizes the last one wins."""
    seeded, shared = context.with_seed(derive_seed(context.seed, "shared", request.draw)), dict[str, Tensor]()
    for arguments in sorted(request.first_models, key=lambda kwargs: seeded.new_model(kwargs).layout.size)[::-1]:
        shared = dict(grow_supernet(shared, seeded.new_model(arguments)))
    return shared

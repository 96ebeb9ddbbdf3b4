"""A client's local training in a federated round."""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial
from math import isfinite, sqrt
from typing import Any

import msgspec
import torch
from torch import Tensor

from ripieno.trainers.aggregation import ClientRound, Rule, make_rule
from ripieno.trainers.aggregation.aggregation_rule_interface import Control
from ripieno.trainers.aggregation.feddyn import FedDyn
from ripieno.trainers.aggregation.scaffold import Scaffold
from ripieno.trainers.data.client_partition import Partition
from ripieno.trainers.errors import AccountantMissing, ClientDiverged, ClientTooSmall
from ripieno.trainers.hooks.step_hooks import LoopHooks
from ripieno.trainers.models.flat_parameters import FlatModel
from ripieno.trainers.operations.operation_interface import Json, Outputs, ResultSchema
from ripieno.trainers.tasks.dataset_splits import Split
from ripieno.trainers.tasks.sample_order import overrides_order
from ripieno.trainers.tensors.deterministic_sums import squared_distance
from ripieno.trainers.tensors.safetensors_encoding import Tensors
from ripieno.trainers.training.dp_sgd import SamplePrivacy, train_privately
from ripieno.trainers.training.local_training_epochs import (
    TrainingPlan,
    TrainingResult,
    count_effective_steps,
    train_epochs,
)
from ripieno.trainers.training.subset_loader import SubsetLoader
from ripieno.trainers.training.worker_context import Context
from ripieno.trainers.weights.flat_parameter_layout import PARAMETERS, select_mutable
from ripieno.trainers.weights.personalized_parameters import split_holdout

CLIPPED = "clipped_samples"
"""The metric for the fraction of per-sample gradients that were clipped."""


class SimulatedClient(msgspec.Struct, frozen=True):
    """Client `number` of a partition, from 0."""

    number: int
    partition: Partition


class LocalUpdateParams(msgspec.Struct, frozen=True):
    """Train for `epochs` epochs with a new optimizer.

    Attributes:
        client: The client's name.
        simulated: The client's share of this machine's training data. None uses all of it, as on a real site.
        control: The client side of the aggregation rule; see `Rule`.
        rule: The rule's name and options, if `control` is "custom".
        proximal: FedProx's μ. Adds μ·(y - w) to each gradient, for local weights y and received weights w.
        stop_after: The maximum number of steps, or None.
        personal: Patterns of the parameters that stay on the client; see `with_personal_parameters`.
        holdout: Do not train on the tenth of the samples that `evaluate_client` uses.
        privacy: DP-SGD settings; see `train_privately`.
    """

    client: str
    simulated: SimulatedClient | None
    epochs: int
    batch_size: int
    optimizer: dict[str, Any]
    model: dict[str, Any]
    drop_last: bool = False
    control: Control = ""
    rule: dict[str, Any] = {}
    proximal: float = 0.0
    stop_after: int | None = None
    personal: list[str] = []
    holdout: bool = False
    privacy: SamplePrivacy | None = None
    progress: float = 1.0


def get_update_schema(params: Mapping[str, Json]) -> ResultSchema:
    """Return the result schema of `run_local_update` for these params."""
    metrics = frozenset({"samples", "weight", "loss", "first_loss", "steps", "update_norm"})
    metrics |= {CLIPPED} if params.get("privacy") else set()
    return ResultSchema(
        {"update": select_mutable, **({"client": _select_control} if params.get("control") else {})},
        metrics,
        frozenset({"reach"}),
    )


def run_local_update(inputs: Mapping[str, Tensors], params: Mapping[str, Json], context: Context) -> Outputs:
    """Train from the input "weights", and output the new parameters and buffers as "update".

    If canceled, it returns the steps completed so far, at least one. With privacy, buffers are not updated.

    With `control`, the optional inputs "server" and "client" hold the rule's state, and the output "client" is this
    client's new state.

    Metrics: samples, weight (for aggregation), loss (mean of the last epoch), first_loss (of the received weights on
    the first batch), steps, update_norm (‖y - w‖), reach (η·a, for SGD) and, with privacy, clipped_samples.

    Raises:
        ClientDiverged: A loss or the weights are NaN or Inf.
        ClientTooSmall: The client has no usable samples, or has spent its privacy budget.
        WeightsMismatch, PartitionImpossible, LabelsMissing: This machine has another model or other data.
    Cost: 60 µs of overhead per step.
    Source: For μ, Li et al. 2020, FedProx, arXiv:1812.06127.
    """
    request = msgspec.convert(params, LocalUpdateParams)
    model = context.model(request.model)
    weights = inputs["weights"]
    model.load(weights)
    rule, flat = _make_client_rule(request), weights[PARAMETERS]
    state = inputs["client"][PARAMETERS] if "client" in inputs else torch.zeros_like(flat) if rule else flat
    client = ClientRound(flat, inputs.get("server", {}), state)
    correction = rule.correct_gradient(client) if rule else None
    data = make_client_loader(request, context)
    _require_privacy_budget(request, data)
    trained, private = _train_client(request, model, data, correction, context)
    update = model.weights()
    norm2 = squared_distance(update[PARAMETERS], weights[PARAMETERS])
    metrics = {**check_client_metrics(request, trained, len(data.indices), norm2), **private}
    if rule is None:
        return {"update": select_mutable(update)}, metrics
    state = rule.update_client_state(client, update[PARAMETERS], metrics.get("reach"))
    if (state.shape, state.dtype) != (flat.shape, flat.dtype):
        given, expected = (f"{tensor.dtype} {list(tensor.shape)}" for tensor in (state, flat))
        raise ValueError(f"{type(rule).__name__}.update_client_state returned {given}; it must return {expected}")
    return {"update": select_mutable(update), "client": {PARAMETERS: state.clone()}}, metrics


def check_client_metrics(
    request: LocalUpdateParams, trained: TrainingResult, samples: int, norm2: float
) -> dict[str, float]:
    """Return the client's metrics, given `norm2` = ‖y - w‖². Raises ClientDiverged."""
    _require_finite(request, trained, norm2)
    return compute_client_metrics(request.optimizer, trained, samples, norm2)


def compute_client_metrics(
    optimizer: Mapping[str, Any], trained: TrainingResult, samples: int, norm2: float
) -> dict[str, float]:
    """Return the client's metrics without checking for divergence."""
    metrics = {
        "samples": float(samples),
        "weight": trained.weight,
        "loss": trained.last_epoch_loss,
        "first_loss": trained.losses[0].item(),
        "steps": float(trained.steps),
        "update_norm": sqrt(norm2),
    }
    if optimizer["name"].lower() == "sgd":
        metrics["reach"] = optimizer["lr"] * count_effective_steps(optimizer, trained.steps)
    return metrics


def _select_control(weights: Tensors) -> Tensors:
    return {PARAMETERS: weights[PARAMETERS]}


def get_client_samples(request: LocalUpdateParams, context: Context) -> Tensor:
    """Return the client's sample indices, int64 [N]. Raises ClientTooSmall if there are none."""
    if request.simulated is None:
        samples = torch.arange(context.samples(Split.TRAIN))
    else:
        samples = context.clients(request.simulated.partition)[request.simulated.number]
    if not len(samples):
        raise ClientTooSmall(request.client, "it has no training samples")
    return samples


def make_client_loader(request: LocalUpdateParams, context: Context) -> SubsetLoader:
    """Return the client's training loader. Raises ClientTooSmall."""
    samples = get_client_samples(request, context)
    if request.personal or request.holdout:
        samples, _ = split_holdout(samples, context.run_seed)
    return SubsetLoader(context, Split.TRAIN, samples, request.batch_size, request.drop_last)


def require_positive_weight(request: LocalUpdateParams, trained: TrainingResult) -> None:
    """Raise ClientTooSmall if all of the client's batches had weight 0."""
    if not trained.weight:
        raise ClientTooSmall(
            request.client,
            "Task.loss returns Weighted(loss, 0) for all of the client's batches, so there is nothing to train on. "
            "Check the client's labels",
        )


def _require_privacy_budget(request: LocalUpdateParams, data: SubsetLoader) -> None:
    """Raise ClientTooSmall if this round would exceed the privacy budget, or ε cannot be computed."""
    privacy = request.privacy
    if privacy is None or privacy.epsilon is None:
        return
    try:
        spent = privacy.compute_epsilon_after(request.epochs, request.batch_size, len(data.indices))
    except AccountantMissing as error:
        raise ClientTooSmall(request.client, str(error)) from error
    if spent > privacy.epsilon:
        problem = (
            f"this round would raise the client's privacy loss (epsilon) to {spent:.3g}, above the budget of "
            f"{privacy.epsilon:g}"
        )
        raise ClientTooSmall(request.client, problem)


def _train_client(
    request: LocalUpdateParams, model: FlatModel, data: SubsetLoader, correction: Tensor | None, context: Context
) -> tuple[TrainingResult, Mapping[str, float]]:
    """Train, and return the result and the privacy metrics.

    Raises:
        ClientTooSmall: The client's data is too small to train on. Only this client is excluded.
    """

    if request.privacy is not None and request.simulated is None and overrides_order(context.task):  # a site's own task
        raise ClientTooSmall(
            request.client,
            "federate.local.privacy must draw the batches itself (Poisson sampling), but the client's task defines "
            "order(). Remove that method",
        )

    def should_stop(steps: int) -> bool:
        return steps == request.stop_after or context.interrupted()

    hooks = LoopHooks(model, context, {}, local=True)
    plan = TrainingPlan(
        request.epochs, request.optimizer, request.proximal, partial(hooks.step, progress=request.progress)
    )
    try:
        with context.randomness():
            if request.privacy is None:
                trained, private = train_epochs(model, context.task, data, plan, correction, should_stop), {}
            else:
                args = (model, context, data.indices, data.batch_size, plan, request.privacy)
                trained, clipped = train_privately(*args, correction, should_stop)
                private = {CLIPPED: clipped}
    except (MemoryError, torch.OutOfMemoryError):
        raise
    except Exception as error:  # for example BatchNorm on a batch of one sample
        if len(data.indices) > 1:
            raise
        problem = (
            "the client has only one training sample, and this model cannot train on a batch of one "
            f"({type(error).__name__}: {error})"
        )
        raise ClientTooSmall(request.client, problem) from error
    hooks.finish()
    require_positive_weight(request, trained)
    return trained, private


def _make_client_rule(request: LocalUpdateParams) -> Rule | None:
    """Return the rule whose client side runs, if any. The two built-in kinds travel without their rule."""
    if request.control == "feddyn":
        return FedDyn(alpha=request.proximal)
    return Scaffold() if request.control == "scaffold" else make_rule(request.rule) if request.control else None


def _require_finite(request: LocalUpdateParams, trained: TrainingResult, norm2: float) -> None:
    bad = (~trained.losses.isfinite()).nonzero()
    if len(bad) or not isfinite(norm2):
        step = int(bad[0]) if len(bad) else trained.steps  # if all losses are finite, the last step diverged
        epoch, batch = divmod(step, trained.per_epoch)
        raise ClientDiverged(request.client, epoch, batch)

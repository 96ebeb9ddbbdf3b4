"""A client's local training in a federated round."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from functools import partial
from itertools import chain, count, islice
from math import isfinite, sqrt
from typing import Any

import msgspec
import torch
from torch import Tensor

from ripieno.trainers.aggregation import ClientRound, make_rule
from ripieno.trainers.aggregation.aggregation_rule_interface import Control
from ripieno.trainers.aggregation.feddyn import FedDyn
from ripieno.trainers.aggregation.rule_guard import GuardedRule
from ripieno.trainers.aggregation.running_mean import join_float_buffers
from ripieno.trainers.aggregation.scaffold import Scaffold
from ripieno.trainers.data.client_partition import Partition
from ripieno.trainers.errors import AccountantMissing, ClientDiverged, ClientTooSmall
from ripieno.trainers.hooks.step_hooks import LoopHooks
from ripieno.trainers.operations.federate.client_state import OWN, enter_client, export_state
from ripieno.trainers.operations.federate.label_flipping import flip_labels
from ripieno.trainers.operations.federate.malicious_clients import Attack
from ripieno.trainers.operations.operation_interface import Json, Outputs, ResultSchema
from ripieno.trainers.optimizing.lr_schedules import Scheduled
from ripieno.trainers.rng_seeding import derive_seed
from ripieno.trainers.tasks.dataset_splits import Split
from ripieno.trainers.tasks.sample_order import overrides_order
from ripieno.trainers.tensors.deterministic_sums import start_squared_distance
from ripieno.trainers.tensors.device_transfer import copy_to_device
from ripieno.trainers.tensors.kept_values import download_joined
from ripieno.trainers.tensors.safetensors_encoding import Tensors
from ripieno.trainers.training.dp_sgd import PrivateStep, SamplePrivacy
from ripieno.trainers.training.local_training_results import (
    TrainingResult,
    count_effective_steps,
)
from ripieno.trainers.training.privacy_accounting import compute_sampling
from ripieno.trainers.training.scheduled_options import compute_scheduled_options
from ripieno.trainers.training.subset_loader import SubsetLoader
from ripieno.trainers.training.training_loop_options import TrainOptions
from ripieno.trainers.training.training_step import Batch, TrainingStep, combine_results
from ripieno.trainers.training.worker_context import Context
from ripieno.trainers.weights.flat_parameter_layout import PARAMETERS, select_mutable
from ripieno.trainers.weights.personalized_parameters import split_holdout

CLIPPED = "clipped_samples"
"""The metric for the fraction of per-sample gradients that were clipped."""

OWN_TRAINING = "own_training"
"""The parameter that selects `own_client_training`: the client's number, and the number of clients."""

STEP_OPTIONS = "supports_local_step_options"
NEWER_OPTIONS = ("steps", "scheduled", "clip_norm", "clip_value", "micro_batch_size")
"""Sites of earlier releases would ignore these parameters. The server rejects a result without the metric above."""


class SimulatedClient(msgspec.Struct, frozen=True):
    """Client `number` of a partition, from 0."""

    number: int
    partition: Partition


class LocalTraining(TrainOptions, frozen=True, kw_only=True):
    """Train for `epochs` epochs, or else `steps` steps, with a new optimizer.

    Attributes:
        proximal: FedProx's μ. Adds μ·(y - w) to each gradient, for local weights y and received weights w.
        stop_after: The maximum number of steps, or None.
        holdout: Do not train on the tenth of the samples that `evaluate_client` uses.
        round: The round, from 1. It seeds a client together with its name. With 0, the work id does.
    """

    epochs: int
    optimizer: dict[str, Any]
    model: dict[str, Any]
    steps: int | None = None
    scheduled: Scheduled | None = None
    proximal: float = 0.0
    stop_after: int | None = None
    holdout: bool = False
    progress: float = 1.0
    round: int = 0

    def count_steps(self, per_epoch: int) -> int:
        return self.steps or self.epochs * per_epoch

    def get_scheduled(self, context: Context) -> Mapping[str, Any]:
        """Return the optimizer options that the schedule sets in this round."""
        return compute_scheduled_options(context, self.scheduled, self.optimizer, self.model) if self.scheduled else {}

    def uses_plain_sgd(self, context: Context) -> bool:
        """Return whether the optimizer is SGD with only a learning rate."""
        options = {**self.optimizer, **self.get_scheduled(context)}
        return options.pop("name").lower() == "sgd" and not any(options[name] for name in options.keys() - {"lr"})

    def make_loader(self, client: str, samples: Tensor, context: Context, *, holdout: bool = False) -> SubsetLoader:
        """Return a client's training loader, whose context has the client's seed."""
        if holdout or self.holdout:
            samples, _ = split_holdout(samples, context.seed)
        if self.round:
            context = context.for_work(derive_seed(self.round, f"client {client}", 0))
        return SubsetLoader(context, Split.TRAIN, samples, self.batch_size, self.drop_last)


class LocalUpdateParams(LocalTraining, frozen=True, kw_only=True):
    """The training of one client.

    Attributes:
        client: The client's name.
        simulated: The client's share of this machine's training data. None uses all of it, as on a real site.
        control: The client side of the aggregation rule; see `Rule`.
        rule: The rule's name and options, if `control` is "custom".
        personal: Patterns of the tensors that stay on the client; see `personalization`.
        client_state: The input and output "own" hold `FederatedClient.state`.
        privacy: DP-SGD settings; see `PrivateStep`.
        attack: Set for a malicious client; see `malicious_clients`.
    """

    client: str
    simulated: SimulatedClient | None
    control: Control = ""
    rule: dict[str, Any] = msgspec.field(default_factory=dict)
    personal: tuple[str, ...] = ()
    client_state: bool = False
    privacy: SamplePrivacy | None = None
    attack: Attack | None = None


def get_update_schema(params: Mapping[str, Json]) -> ResultSchema:
    """Return the result schema of `run_local_update` for these params, apart from a task's own metrics."""
    if OWN_TRAINING in params:
        return ResultSchema({"update": select_mutable}, frozenset({"samples", "weight", "update_norm"}))
    metrics = frozenset({"samples", "weight", "loss", "first_loss", "steps", "update_norm"})
    metrics |= {CLIPPED} if params.get("privacy") else set()
    metrics |= {STEP_OPTIONS} if any(map(params.get, NEWER_OPTIONS)) else set()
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
    Source: For μ, Li et al. 2020, FedProx, arXiv:1812.06127.
    """
    outputs, metrics = train_local_update(inputs, params, context)
    return {name: download_joined(value) for name, value in outputs.items()}, metrics


def train_local_update(
    inputs: Mapping[str, Tensors], params: Mapping[str, Json], context: Context, *, checks_buffers: bool = False
) -> Outputs:
    """Do as `run_local_update`, but leave the outputs on the device if the received weights have room there.

    Args:
        checks_buffers: A buffer with NaN or Inf also means divergence. In a sum, the server could not drop it.
    Cost: On a GPU, one wait besides those of the steps.
    """
    request = msgspec.convert(params, LocalUpdateParams)
    model = context.model(request.model)
    weights = context.upload_weights(inputs["weights"])
    model.load(weights, is_watched=False)
    rule = _make_client_rule(request)
    client = _begin_round(request, inputs, weights, context)
    correction = rule.correct_gradient(client) if rule else None
    data = make_client_loader(request, context)
    make_step = TrainingStep if request.privacy is None else partial(PrivateStep, request.privacy, data.indices)
    terms = () if correction is None else [*model.layout.views(correction.to(context.device))]
    optimizer, hooks = model.optimizer(request.optimizer), LoopHooks(model, context, {}, local=True)
    step = make_step(model, request, data.context, optimizer, hooks, proximal=request.proximal, correction=terms)
    if request.attack and request.attack.name == "flip_labels":
        step.change_batch = partial(flip_labels, context)
    _require_privacy(request, data)
    own = inputs.get(OWN, {}) if request.client_state else None
    with _explain_single_sample(request, data), enter_client(request.client, request.round, model, weights, own) as me:
        trained = train_client(step, request, data)
    outputs = {OWN: export_state(me)} if request.client_state else {}
    private = {CLIPPED: step.clipped / max(step.seen, 1)} if isinstance(step, PrivateStep) else {}
    optimizer.state.clear()  # the copy of the weights takes its place in memory

    update = select_mutable(model.weights(on_device=not weights[PARAMETERS].is_cpu))
    norm2 = start_squared_distance(update[PARAMETERS], weights[PARAMETERS])
    if checks_buffers and len(buffers := join_float_buffers(update)):
        norm2 = norm2 + buffers.mul(0).sum(dtype=torch.float64)  # NaN unless all are finite
    metrics = check_client_metrics(request, trained, data, float(norm2)) | private
    if rule is not None:
        if client.weights.is_cpu:
            update = download_joined(update)
        outputs["client"] = {PARAMETERS: rule.update_client_state(client, update[PARAMETERS], metrics.get("reach"))}
    return {"update": update, **outputs}, metrics


def _begin_round(
    request: LocalUpdateParams, inputs: Mapping[str, Tensors], weights: Tensors, context: Context
) -> ClientRound:
    """Return the inputs of the rule's client side: beside `weights` for a built-in rule, and else on the host."""
    flat = (inputs["weights"] if request.control == "custom" else weights)[PARAMETERS]
    if not request.control:
        return ClientRound(flat, {}, flat)
    server = inputs.get("server", {})
    state = inputs["client"][PARAMETERS] if "client" in inputs else torch.zeros_like(flat)
    if not flat.is_cpu and state.is_cpu:
        state = copy_to_device(state, context.device)
    if not flat.is_cpu and request.control == "scaffold":  # FedDyn's clients do not read the server's state
        server = context.kept.upload("server", server, context.device, vectors=server)
    return ClientRound(flat, server, state)


def train_client(step: TrainingStep, request: LocalTraining, data: SubsetLoader) -> TrainingResult:
    """Take a client's steps, or at least one of them if the work item is canceled."""
    if isinstance(step, PrivateStep):
        order, per_epoch = step.sample_batches(), step.per_epoch
    else:
        order = chain.from_iterable(data.steps(epoch, request.micro_batch_size) for epoch in count())
        per_epoch = data.batches
    steps = request.count_steps(per_epoch)
    options = request.get_scheduled(data.context)

    def iter_batches() -> Iterator[Batch]:
        for indices in islice(order, min(steps, request.stop_after or steps)):
            yield Batch(indices, request.progress, options)
            if step.is_interrupted():
                return

    with step.seed_rngs(data.context.work_id):
        results = list(step.run(iter_batches()))
    step.export_state()
    return TrainingResult(results, per_epoch)


def check_client_metrics(
    request: LocalUpdateParams, trained: TrainingResult, data: SubsetLoader, norm2: float
) -> dict[str, float]:
    """Return the client's metrics, given `norm2` = ‖y - w‖². Raises ClientTooSmall, ClientDiverged."""
    if not trained.weight and not request.steps:
        raise ClientTooSmall(
            request.client,
            "Task.loss returns Weighted(loss, 0) for all of the client's batches, so there is nothing to train on. "
            "Check the client's labels",
        )
    if (finite := sum(isfinite(batch.loss) for batch in trained.batches)) < trained.steps or not isfinite(norm2):
        raise ClientDiverged(request.client, *divmod(finite, trained.per_epoch))
    confirmed = {STEP_OPTIONS: 1.0} if any(getattr(request, name) for name in NEWER_OPTIONS) else {}
    return compute_client_metrics(request, trained, data, norm2) | confirmed


def compute_client_metrics(
    request: LocalTraining, trained: TrainingResult, data: SubsetLoader, norm2: float
) -> dict[str, float]:
    """Return the client's metrics without checking for divergence. With `steps`, all of its samples count as weight."""
    optimizer, samples = {**request.optimizer, **request.get_scheduled(data.context)}, float(len(data.indices))
    metrics = {
        "samples": samples,
        "weight": samples if request.steps else trained.weight,
        "loss": combine_results(trained.batches[-trained.per_epoch :]).loss,
        "first_loss": trained.batches[0].loss,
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
    return request.make_loader(request.client, samples, context, holdout=bool(request.personal))


def _require_privacy(request: LocalUpdateParams, data: SubsetLoader) -> None:
    """Raise ClientTooSmall if this round would exceed the privacy budget, or ε cannot be computed."""
    privacy = request.privacy
    if privacy is not None and request.simulated is None and overrides_order(data.context.task):  # a site's own task
        raise ClientTooSmall(
            request.client,
            "federate.local.privacy must draw the batches itself (Poisson sampling), but the client's task defines "
            "order(). Remove that method",
        )
    if privacy is None or privacy.epsilon is None:
        return
    try:
        steps = request.count_steps(compute_sampling(len(data.indices), request.batch_size, 1)[1])
        spent = privacy.compute_epsilon_after(steps, request.batch_size, len(data.indices))
    except AccountantMissing as error:
        raise ClientTooSmall(request.client, str(error)) from error
    if spent > privacy.epsilon:
        problem = (
            f"this round would raise the client's privacy loss (epsilon) to {spent:.3g}, above the budget of "
            f"{privacy.epsilon:g}"
        )
        raise ClientTooSmall(request.client, problem)


@contextmanager
def _explain_single_sample(request: LocalUpdateParams, data: SubsetLoader) -> Iterator[None]:
    """Turn an error of a client with one sample into ClientTooSmall, which excludes only this client."""
    try:
        yield
    except MemoryError, torch.OutOfMemoryError:
        raise
    except Exception as error:  # for example BatchNorm on a batch of one sample
        if len(data.indices) > 1:
            raise
        problem = (
            "the client has only one training sample, and this model cannot train on a batch of one "
            f"({type(error).__name__}: {error})"
        )
        raise ClientTooSmall(request.client, problem) from error


def _make_client_rule(request: LocalUpdateParams) -> GuardedRule | None:
    """Return the rule whose client side runs, if any. The two built-in kinds travel without their rule."""
    if request.control == "feddyn":
        return GuardedRule(FedDyn(alpha=request.proximal))
    if not request.control:
        return None
    return GuardedRule(Scaffold() if request.control == "scaffold" else make_rule(request.rule))

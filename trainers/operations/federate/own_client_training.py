"""A client's round and evaluation in a run with `federate.own_training`, where the task's methods do the work."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from math import inf, isfinite, sqrt
from numbers import Real
from typing import Any

import msgspec
import torch
from torch import Tensor
from torch.utils.data import Dataset, Subset

from ripieno.trainers.errors import ClientResultInvalid, WeightsMismatch
from ripieno.trainers.operations.federate.client_evaluation import MAX_METRICS, MAX_VALUE, METRIC, evaluate_client
from ripieno.trainers.operations.federate.client_state import OWN, enter_client, export_state
from ripieno.trainers.operations.federate.local_client_training import OWN_TRAINING, SimulatedClient
from ripieno.trainers.operations.operation_interface import Json, Kind, Outputs
from ripieno.trainers.rng_seeding import derive_seed
from ripieno.trainers.tasks.client_place import ClientPlace, provide_place
from ripieno.trainers.tasks.dataset_splits import Split
from ripieno.trainers.tasks.federated_client import FederatedClient
from ripieno.trainers.tasks.metric_accumulation import MAX_NAME_LENGTH, SAMPLES
from ripieno.trainers.tensors.deterministic_sums import squared_distance
from ripieno.trainers.tensors.safetensors_encoding import Tensors
from ripieno.trainers.training.worker_context import Context
from ripieno.trainers.weights.flat_parameter_layout import PARAMETERS, Layout, select_frozen_overrides, select_mutable
from ripieno.trainers.weights.personalized_parameters import split_holdout


class OwnClientParams(msgspec.Struct, frozen=True):
    """Parameters of "local_update" and "evaluate_client".

    Attributes:
        round, step: The round of a training, or of an evaluation.
        turn: Orders a site's trainings, if it can train several times in a round.
        split: The split that a site evaluates on.
        holdout: Do not train on the tenth of the samples that a simulated client evaluates on.
    """

    client: str
    simulated: SimulatedClient | None
    own_training: tuple[int, int]
    model: dict[str, Any]
    round: int = 0
    step: int = 0
    turn: int = 0
    split: Split = Split.TRAIN
    holdout: bool = False


def with_own_training(kind: Kind, own: Kind) -> Kind:
    """Wrap an operation so that `own` replaces it in a run with `federate.own_training`."""
    return lambda inputs, params, context: (own if OWN_TRAINING in params else kind)(inputs, params, context)


def run_own_update(inputs: Mapping[str, Tensors], params: Mapping[str, Json], context: Context) -> Outputs:
    """Call `Task.fit_client` with the input "weights", and output its weights as "update".

    A simulated client's state is the input and output "own". A site keeps its state in `Context.site_states`, together
    with the previous one, because the server repeats an interrupted round.

    Metrics: samples, weight, update_norm and metric.<name>.

    Raises:
        ClientResultInvalid, HookInvalid, and the errors of the task.
    """
    request = msgspec.convert(params, OwnClientParams)
    turn = request.turn or request.round
    before = _find_site_turn(context, turn)
    state = inputs.get(OWN, {}) if request.simulated else context.site_states.get(before, {})
    model = context.model(request.model)
    with _enter(request, inputs["weights"], state, context) as client:
        result: Any = context.task.fit_client(model.module, _select_data(request, context))
    if not (isinstance(result, tuple) and len(result) == 3 and isinstance(result[0], Mapping)):
        raise ClientResultInvalid(f"{type(result).__name__} instead of (state dict, number of samples, metrics)")
    metrics = _convert_metrics(result[1], result[2])
    update = _flatten_weights(result[0], inputs["weights"], model.layout)
    metrics["weight"] = metrics[SAMPLES]
    metrics["update_norm"] = sqrt(squared_distance(update[PARAMETERS], inputs["weights"][PARAMETERS]))
    kept = export_state(client)
    if request.simulated is not None:
        return {"update": update, **({OWN: kept} if kept or state else {})}, metrics
    context.site_states.clear()
    context.site_states.update({before: state, turn: kept})
    return {"update": update}, metrics


def run_own_evaluation(inputs: Mapping[str, Tensors], params: Mapping[str, Json], context: Context) -> Outputs:
    """Call `Task.evaluate_client` with the input "weights", or else `Task.metrics`. Metrics: samples and metric.<name>.

    Raises:
        ClientResultInvalid, and the errors of the task.
    """
    request = msgspec.convert(params, OwnClientParams)
    state = inputs.get(OWN, {}) if request.simulated else context.site_states.get(_find_site_turn(context, inf), {})
    if not context.task._defines_hook("evaluate_client"):
        return evaluate_client({**inputs, OWN: state}, {**params, "client_state": True}, context)
    with _enter(request, inputs["weights"], state, context):
        result: Any = context.task.evaluate_client(context.model(request.model).module, _select_data(request, context))
    if not (isinstance(result, tuple) and len(result) == 2):
        raise ClientResultInvalid(f"{type(result).__name__} instead of (number of samples, metrics)")
    return {}, _convert_metrics(*result)


def _find_site_turn(context: Context, before: float) -> int:
    return max((turn for turn in context.site_states if turn < before), default=-1)


@contextmanager
def _enter(request: OwnClientParams, weights: Tensors, state: Tensors, context: Context) -> Iterator[FederatedClient]:
    """Load the weights, tell the task its client, and seed the RNGs by the client and the round."""
    model = context.model(request.model)
    model.load(weights)
    round_ = request.round or request.step
    seeded = context.for_work(derive_seed(round_, f"client {request.client}", 0))
    with (
        seeded.randomness(),
        provide_place(ClientPlace(*request.own_training, request.model)),
        enter_client(request.client, round_, model, weights, state) as client,
    ):
        yield client


def _select_data(request: OwnClientParams, context: Context) -> Dataset[Any]:
    if request.simulated is None:
        return context.dataset(request.split)
    train = context.dataset(Split.TRAIN)
    if not context.samples(Split.TRAIN):
        return train
    samples = context.clients(request.simulated.partition)[request.simulated.number]
    if request.step or request.holdout:
        trained, held_out = split_holdout(samples, context.seed)
        samples = held_out if request.step else trained
    return Subset(train, samples.tolist())


def _convert_metrics(samples: object, reported: object) -> dict[str, float]:
    """Return the sample count and the finite numbers among the task's metrics. Raises ClientResultInvalid."""
    if (count := _read_number(samples)) is None or count < 1:
        raise ClientResultInvalid(f"{samples!r} as its number of samples, which must be at least 1")
    if not isinstance(reported, Mapping):
        raise ClientResultInvalid(f"{type(reported).__name__} instead of a dict of metrics")
    numbers = [
        (METRIC + name, number)
        for name, value in reported.items()
        if isinstance(name, str) and name.isprintable() and 0 < len(name) <= MAX_NAME_LENGTH
        if (number := _read_number(value)) is not None
    ]
    return {SAMPLES: count, **dict(numbers[:MAX_METRICS])}


def _read_number(value: object) -> float | None:
    if isinstance(value, Tensor) and value.numel() == 1:
        value = value.item()
    return float(value) if isinstance(value, Real) and abs(float(value)) <= MAX_VALUE else None


def _flatten_weights(returned: Mapping[str, Any], weights: Tensors, layout: Layout) -> Tensors:
    """Return a state dict as an update, in the model's dtypes. Raises ClientResultInvalid."""
    received = layout.to_state_dict(weights)
    state = {}
    for name, tensor in returned.items():
        if name not in received:
            raise ClientResultInvalid(f"the tensor {name!r}, which the global model does not have")
        if not isinstance(tensor, Tensor):
            raise ClientResultInvalid(f"{type(tensor).__name__} instead of a tensor as {name!r}")
        if tensor.shape != (shape := received[name].shape):
            raise ClientResultInvalid(
                f"shape {list(tensor.shape)} for {name!r}, but the global model has {list(shape)}"
            )
        state[name] = converted = tensor.detach().to("cpu", received[name].dtype)
        if not converted.is_floating_point() and not bool((converted == tensor.cpu()).all()):
            raise ClientResultInvalid(f"{tensor.dtype} for {name!r}, but the global model has {converted.dtype}")
        is_sent = name not in layout.frozen and converted.is_floating_point()
        if is_sent and not (isfinite(converted.sum()) or _has_same_infinities(converted, received[name])):
            raise ClientResultInvalid(f"NaN or Inf in {name!r}. Lower the client's learning rate")
    try:
        flat = layout.flatten_state(state)
    except WeightsMismatch as error:
        raise ClientResultInvalid(f"weights without {error.expected}") from None
    for name, tensor in select_frozen_overrides(flat).items():
        if name not in weights or not torch.equal(tensor, weights[name]):
            problem = f"a change to {name.partition('.')[2]!r}, which has requires_grad=False in the global model"
            raise ClientResultInvalid(problem)
    return {name: tensor.contiguous() for name, tensor in select_mutable(flat).items()}


def _has_same_infinities(tensor: Tensor, received: Tensor) -> bool:
    """Return whether each element is finite or unchanged, like those of an attention mask."""
    return bool((tensor.isfinite() | (tensor == received)).all())

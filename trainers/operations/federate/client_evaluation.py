"""Federated evaluation: a client scores the global model on its own held-out data, and returns only numbers."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import msgspec
import torch

from ripieno.trainers.errors import ClientTooSmall
from ripieno.trainers.operations.evaluate import collect_metrics
from ripieno.trainers.operations.federate.client_state import OWN, enter_client
from ripieno.trainers.operations.federate.local_client_training import SimulatedClient
from ripieno.trainers.operations.operation_interface import Json, Outputs
from ripieno.trainers.tasks.dataset_splits import Split
from ripieno.trainers.tasks.metric_accumulation import SAMPLES, WEIGHT
from ripieno.trainers.tensors.safetensors_encoding import Tensors
from ripieno.trainers.training.worker_context import Context
from ripieno.trainers.weights.personalized_parameters import (
    HOLDOUT_EVERY,
    personalize,
    split_holdout,
)

METRIC = "metric."
MAX_METRICS, MAX_VALUE = 50, 1e100


class ClientEvaluationParams(msgspec.Struct, frozen=True):
    """A site evaluates its `split`, and a `simulated` client the tenth of its samples that it does not train on."""

    client: str
    simulated: SimulatedClient | None
    split: Split
    model: dict[str, Any]
    step: int = 0
    personal: tuple[str, ...] = ()
    client_state: bool = False


def evaluate_client(inputs: Mapping[str, Tensors], params: Mapping[str, Json], context: Context) -> Outputs:
    """Evaluate the input "weights", with the personal values in "own". No per-sample value leaves the client.

    Metrics: samples; metric.<name> for the first `MAX_METRICS` finite results of `Task.metrics` and `Task.summary`; and
    weight.<name> where the weight differs from the sample count.

    Raises:
        ClientTooSmall: The client has no held-out samples.
        WeightsMismatch, MetricsInvalid.
    """
    request = msgspec.convert(params, ClientEvaluationParams)
    if request.simulated is None:
        split, samples = request.split, torch.arange(context.samples(request.split))
        problem = f"it has no {split} samples"
    else:
        indices = context.clients(request.simulated.partition)[request.simulated.number]
        split, samples = Split.TRAIN, split_holdout(indices, context.seed)[1]
        problem = f"the client has fewer than {HOLDOUT_EVERY} samples, so none is held out for evaluation"
    if not len(samples):
        raise ClientTooSmall(request.client, problem)
    model = context.model(request.model)
    own = inputs.get(OWN, {})
    model.load(loaded := personalize(model.layout, request.personal, inputs["weights"], own))
    with enter_client(request.client, request.step, model, loaded, own if request.client_state else None):
        collected = collect_metrics(model, split, samples, context)
    try:
        with context.randomness():
            found = collected.compute_metrics(context.task)
    except ValueError, ArithmeticError:  # such as the AUC of a client that has only one class
        found = collected.means()
    names = [name for name, value in found.items() if abs(value) <= MAX_VALUE][:MAX_METRICS]
    weights = {WEIGHT + name: weight for name, weight in collected.get_custom_weights().items() if name in names}
    return {}, {SAMPLES: float(len(samples)), **{METRIC + name: found[name] for name in names}, **weights}

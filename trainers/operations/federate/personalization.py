"""Personalized federated learning: clients share the body of a model and keep their own heads."""

from __future__ import annotations

from collections.abc import Mapping
from math import isfinite, sqrt
from typing import Any

import msgspec

from ripieno.trainers.models.flat_parameters import FlatModel
from ripieno.trainers.operations.evaluate import collect_metrics
from ripieno.trainers.operations.federate.client_state import OWN, enter_client
from ripieno.trainers.operations.federate.local_client_training import LocalUpdateParams, get_client_samples
from ripieno.trainers.operations.operation_interface import Json, Kind, Outputs
from ripieno.trainers.tasks.dataset_splits import Split
from ripieno.trainers.tensors.deterministic_sums import squared_distance
from ripieno.trainers.tensors.safetensors_encoding import Tensors
from ripieno.trainers.training.worker_context import Context
from ripieno.trainers.weights.flat_parameter_layout import PARAMETERS
from ripieno.trainers.weights.personalized_parameters import (
    find_personal_buffers,
    find_personal_spans,
    gather_spans,
    personalize,
    split_holdout,
)


def with_personal_parameters(kind: Kind) -> Kind:
    """Wrap `local_update` so that parameters and buffers matching the "personal" patterns are sent back unchanged.

    The client's own values of them are in the input and output "own"; without the input, it starts from the global
    ones. The metrics own_<name> evaluate the personal model on the client's held-out tenth, if it has at least ten
    samples.

    Source: Arivazhagan et al. 2019, FedPer, arXiv:1912.00818; Li et al. 2021, FedBN, arXiv:2102.07623.
    """

    def run(inputs: Mapping[str, Tensors], params: Mapping[str, Json], context: Context) -> Outputs:
        if not params.get("personal"):
            return kind(inputs, params, context)
        request = msgspec.convert(params, LocalUpdateParams)
        model, weights = context.model(request.model), inputs["weights"]
        layout, patterns = model.layout, request.personal
        spans = find_personal_spans(layout, patterns)
        buffers = find_personal_buffers(layout, patterns)

        def select(value: Tensors) -> Tensors:
            parameters = {PARAMETERS: gather_spans(value[PARAMETERS], spans)} if spans else {}
            return {**parameters, **{name: value[name] for name in buffers}}

        initial = personalize(layout, patterns, weights, inputs.get(OWN, {}))
        outputs, metrics = kind({**inputs, "weights": initial}, params, context)
        trained = outputs["update"]
        sent = personalize(layout, patterns, trained, select(weights))
        model.load({**weights, **trained})
        with enter_client(request.client, request.round, model, initial, outputs.get(OWN)):
            metrics = {**metrics, **_evaluate_personal_model(model, request, context)}
        metrics["update_norm"] = sqrt(squared_distance(sent[PARAMETERS], weights[PARAMETERS]))
        return {**outputs, "update": sent, OWN: {**select(trained), **outputs.get(OWN, {})}}, metrics

    return run


class AverageParams(msgspec.Struct, frozen=True):
    """Parameters of the "average_personal" operation. The input "weights" has the mean of `count` clients so far."""

    model: dict[str, Any]
    personal: tuple[str, ...]
    count: int


def average_personal(inputs: Mapping[str, Tensors], params: Mapping[str, Json], context: Context) -> Outputs:
    """Output "weights" whose personal tensors are the mean over those clients and the inputs own.<client>.

    An integer buffer, such as BatchNorm's count of batches, is that of the last client.
    """
    request = msgspec.convert(params, AverageParams)
    layout, weights = context.model(request.model).layout, inputs["weights"]
    spans = find_personal_spans(layout, request.personal)
    clients = [inputs[name] for name in sorted(inputs) if name.startswith(f"{OWN}.")]
    means = {name: weights[name] for name in find_personal_buffers(layout, request.personal)}
    means |= {PARAMETERS: gather_spans(weights[PARAMETERS], spans)} if spans else {}
    for name, mean in means.items():
        if mean.is_floating_point():
            total = sum((own.get(name, mean).double() for own in clients), request.count * mean.double())
            means[name] = (total / (request.count + len(clients))).to(mean.dtype)
        else:
            means[name] = clients[-1].get(name, mean)
    averaged = personalize(layout, request.personal, weights, means)
    return {"weights": {name: tensor.clone() for name, tensor in averaged.items()}}, {}


def _evaluate_personal_model(model: FlatModel, request: LocalUpdateParams, context: Context) -> dict[str, float]:
    """Evaluate the loaded model on the client's held-out samples."""
    _, samples = split_holdout(get_client_samples(request, context), context.seed)
    if not len(samples):
        return {}
    means = collect_metrics(model, Split.TRAIN, samples, context).means()
    return {f"{OWN}_{name}": value for name, value in means.items() if isfinite(value)}

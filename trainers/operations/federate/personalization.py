"""Personalized federated learning: clients share the body of a model and keep their own heads."""

from __future__ import annotations

from collections.abc import Mapping
from math import isfinite, sqrt

import msgspec

from ripieno.trainers.models.flat_parameters import FlatModel
from ripieno.trainers.operations.evaluate import collect_metrics
from ripieno.trainers.operations.federate.local_client_training import LocalUpdateParams, get_client_samples
from ripieno.trainers.operations.operation_interface import Json, Kind, Outputs
from ripieno.trainers.tasks.dataset_splits import Split
from ripieno.trainers.tensors.deterministic_sums import squared_distance
from ripieno.trainers.tensors.safetensors_encoding import Tensors
from ripieno.trainers.training.worker_context import Context
from ripieno.trainers.weights.flat_parameter_layout import PARAMETERS
from ripieno.trainers.weights.personalized_parameters import (
    find_personal_spans,
    gather_spans,
    replace_spans,
    split_holdout,
)

OWN = "own"
"""Name of the value that a client keeps, and prefix of its personal model's metrics."""


def with_personal_parameters(kind: Kind) -> Kind:
    """Wrap `local_update` so that parameters matching the "personal" patterns are sent back unchanged.

    The client's own values of them are the flat input and output "own"; without the input, it starts from the global
    ones. The metrics own_<name> evaluate the personal model on the client's held-out tenth, if it has at least ten
    samples.

    Source: Arivazhagan et al. 2019, FedPer, arXiv:1912.00818.
    """

    def run(inputs: Mapping[str, Tensors], params: Mapping[str, Json], context: Context) -> Outputs:
        if not params.get("personal"):
            return kind(inputs, params, context)
        request = msgspec.convert(params, LocalUpdateParams)
        model, weights = context.model(request.model), inputs["weights"]
        spans, given = find_personal_spans(model.layout, request.personal), weights[PARAMETERS]
        initial = replace_spans(given, spans, inputs[OWN][PARAMETERS]) if OWN in inputs else given
        outputs, metrics = kind({**inputs, "weights": {**weights, PARAMETERS: initial}}, params, context)
        update = outputs["update"]
        model.load({**weights, **update})
        sent = replace_spans(update[PARAMETERS], spans, gather_spans(given, spans))
        metrics = {
            **metrics,
            "update_norm": sqrt(squared_distance(sent, given)),
            **_evaluate_personal_model(model, request, context),
        }
        own = {PARAMETERS: gather_spans(update[PARAMETERS], spans)}
        return {**outputs, "update": {**update, PARAMETERS: sent}, OWN: own}, metrics

    return run


def _evaluate_personal_model(model: FlatModel, request: LocalUpdateParams, context: Context) -> dict[str, float]:
    """Evaluate the loaded model on the client's held-out samples."""
    _, samples = split_holdout(get_client_samples(request, context), context.run_seed)
    if not len(samples):
        return {}
    means = collect_metrics(model, Split.TRAIN, samples, context).means()
    return {f"{OWN}_{name}": value for name, value in means.items() if isfinite(value)}

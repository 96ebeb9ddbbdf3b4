"""An ensemble: one model that outputs the weighted mean of several models' predictions."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

import msgspec
import torch
from torch import Tensor

from ripieno.trainers.errors import PredictionsInvalid
from ripieno.trainers.merging.ensembles.conformal_intervals import require_calibration_samples
from ripieno.trainers.merging.ensembles.ensemble_weight_fitting import fit_ensemble_weights, is_fitted
from ripieno.trainers.merging.ensembles.predictions import FOLDS, MemberPredictions
from ripieno.trainers.merging.method_registry import ENSEMBLE
from ripieno.trainers.models.flat_parameters import FlatModel
from ripieno.trainers.models.reserved_kwarg_names import KIND, MEMBERS, OUTPUTS, VALUES
from ripieno.trainers.operations.evaluate import collect_metrics
from ripieno.trainers.operations.operation_interface import Json, Outputs
from ripieno.trainers.tasks.dataset_splits import Split
from ripieno.trainers.tasks.metric_accumulation import MetricState
from ripieno.trainers.tensors.safetensors_encoding import Tensors
from ripieno.trainers.training.worker_context import Context
from ripieno.trainers.weights.flat_parameter_layout import BUFFER


class EnsembleParams(msgspec.Struct, frozen=True):
    """Parameters of the "ensemble" operation.

    Attributes:
        members: Each member's `Task.model` arguments.
        options: Overrides of the `ENSEMBLE` defaults.
        cross_fit: Cross-validate fitted weights, at the cost of one evaluation on the predicted validation samples.
    """

    members: list[dict[str, Any]]
    options: dict[str, Any] = {}
    cross_fit: bool = False


def build_ensemble(inputs: Mapping[str, Tensors], params: Mapping[str, Json], context: Context) -> Outputs:
    """Weight the inputs "source.<n>" using their "predictions.<n>" on the same samples.

    Outputs "weights" for the model whose arguments are {"ensemble.members": members} plus the ensemble.* metrics; see
    `build_model`.

    Metrics:
        weight.<n>: Each member's weight (see `fit_ensemble_weights`), averaged over the outputs if they have separate
        weights. cross_fitted.<name>: The task's metrics, with each fold evaluated using weights fitted on the other
        folds.
    Raises:
        PredictionsInvalid: The members predict different classes, or there are too few samples for the quantiles.
        WeightsMismatch: A source does not fit its model.
    """
    request = msgspec.convert(params, EnsembleParams)
    delta = ENSEMBLE.options(request.options)["weights"]
    numbers = range(len(request.members))
    predicted = collect_member_predictions(inputs, len(numbers), context)
    require_calibration_samples(len(predicted.targets), predicted.quantiles)
    weights = fit_ensemble_weights(delta, predicted)
    arguments = describe_members(inputs["predictions.0"])
    arguments |= {OUTPUTS: weights.shape[1]} if weights.dim() == 2 else {}
    members = {
        f"members.{number}.{name}": tensor
        for number, own in zip(numbers, request.members, strict=True)
        for name, tensor in context.model(own).layout.to_untied_state(inputs[f"source.{number}"]).items()
    }
    whole = EnsembleMembers(context.model({MEMBERS: request.members, **arguments}), members)
    metrics = {f"weight.{number}": float(weights[number].mean()) for number in numbers} | arguments
    if request.cross_fit and is_fitted(delta, predicted) and len(predicted.targets) > 1:
        values = _cross_validate(whole, delta, predicted, context)
        metrics |= {f"cross_fitted.{name}": value for name, value in values.items()}
    return {"weights": whole.to_tensors(weights)}, metrics


def collect_member_predictions(inputs: Mapping[str, Tensors], members: int, context: Context) -> MemberPredictions:
    """Join the inputs "predictions.<n>". Raises PredictionsInvalid."""
    predictions = [inputs[f"predictions.{number}"] for number in range(members)]
    if any(describe_members(prediction) != describe_members(predictions[0]) for prediction in predictions):
        raise PredictionsInvalid("the models return different kinds of outputs, such as logits and probabilities")
    name = "values" if "values" in predictions[0] else "probabilities"
    return MemberPredictions.from_predictions(
        [prediction[name] for prediction in predictions],
        predictions[0]["targets"],
        context.task.quantiles,
        is_soft=name == "probabilities",
    )


def describe_members(predictions: Tensors) -> dict[str, int]:
    """Return the arguments that tell an ensemble what its members return, given the predictions of one."""
    arguments = {VALUES: 1} if "values" in predictions else {}
    return arguments | ({KIND: int(predictions["kind"])} if "kind" in predictions else {})


@dataclass(frozen=True, slots=True)
class EnsembleMembers:
    """An ensemble model and its members' tensors, keyed by their names in the ensemble, without mixing weights."""

    model: FlatModel
    members: Mapping[str, Tensor]

    def to_tensors(self, weights: Tensor) -> Tensors:
        value = self.model.layout.flatten_state({**self.members, "weights": weights.to(torch.float32)})
        assert BUFFER + "weights" in value
        return value


def _cross_validate(
    whole: EnsembleMembers, weighting: str, predicted: MemberPredictions, context: Context
) -> dict[str, float]:
    """Return cross-validated metrics. Folds are interleaved, so that data sorted by class is split evenly."""
    collected, samples = MetricState(), len(predicted.targets)
    folds = min(FOLDS, samples)
    for fold in range(folds):
        whole.model.load(whole.to_tensors(fit_ensemble_weights(weighting, predicted.drop_fold(fold, folds))))
        collect_metrics(whole.model, Split.VALIDATION, range(fold, samples, folds), context, collected)
    return collected.compute_metrics(context.task)

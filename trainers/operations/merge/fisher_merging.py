"""Fisher merging: an average of models weighted elementwise by their Fisher information."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

import msgspec
import torch
from torch import Tensor

from ripieno.trainers.merging import Kept, Plan, merge, wrap_weights
from ripieno.trainers.merging.method_interface import merge_method
from ripieno.trainers.merging.method_registry import FISHER
from ripieno.trainers.models.flat_parameters import FlatModel
from ripieno.trainers.models.recurrent_layers import allow_eval_gradients
from ripieno.trainers.operations.merge.batch_norm_calibration import (
    DataMergeParams,
    finalize_merge,
    select_calibration_samples,
)
from ripieno.trainers.operations.operation_interface import Json, Outputs
from ripieno.trainers.tasks.dataset_splits import Split
from ripieno.trainers.tasks.losses import run_batch_backward
from ripieno.trainers.tensors.safetensors_encoding import Tensors
from ripieno.trainers.training.worker_context import Context
from ripieno.trainers.weights.flat_parameter_layout import PARAMETERS

FLOOR = 1e-6
"""Added to the information, relative to its mean, so that elements with no information are averaged."""


def run_fisher(inputs: Mapping[str, Tensors], params: Mapping[str, Json], context: Context) -> Outputs:
    """Merge the flat inputs "source.<n>" into the output "weights"; see `finalize_merge`.

    Raises:
        OptionInvalid, ClientIdsMissing, WeightsMismatch.
    Cost: One forward and backward pass per sample, and twice the memory of the sources.
    """
    request = msgspec.convert(params, DataMergeParams)
    settings, model = FISHER.options(request.options), context.model(request.model)
    names = [f"source.{number}" for number in range(request.sources)]
    sources = tuple(wrap_weights(name, model.layout, inputs[name]) for name in names)
    samples = select_calibration_samples(context, request.sources, settings["samples"], settings["data"])
    information = [
        _estimate_fisher(context, model, inputs[name], indices) for name, indices in zip(names, samples, strict=True)
    ]
    parts = zip(*map(model.layout.views, information), strict=True)
    options = {piece.name: {"information": fisher} for piece, fisher in zip(model.layout.pieces, parts, strict=True)}
    kept = Kept()
    merge(Plan(fisher, fisher.options({}), sources, own=options), kept)
    return {"weights": finalize_merge(model, kept.tensors, sources, context)}, {}


def _estimate_fisher(context: Context, model: FlatModel, weights: Tensors, samples: Tensor) -> Tensor:
    """Return the diagonal of the empirical Fisher information: the mean squared per-sample gradient, flat [P]."""
    total = torch.zeros(model.layout.size)
    model.load(weights)
    model.module.eval()
    for sample in samples.split(1):
        with context.randomness(), allow_eval_gradients(model.module):
            run_batch_backward(context.task, model.module, context.batch(Split.TRAIN, sample))
        total.addcmul_(gradient := model.take_gradient()[PARAMETERS].float(), gradient)
    return total.div_(len(samples))


@merge_method("fisher", source="arXiv:2111.09832")
def fisher(base: Tensor | None, sources: Sequence[Tensor], *, information: Sequence[Tensor] = ()) -> Tensor:
    """Compute θ = Σ Fᵢ·θᵢ / Σ Fᵢ elementwise.

    Args:
        information: Diagonal Fisher information Fᵢ >= 0 of each model, in the sources' shape. Empty for tensors that
            are not trained, which are averaged.
    Holds: equal Fᵢ give the mean; scaling all Fᵢ changes nothing.
    Source: Matena and Raffel 2022, arXiv:2111.09832, equation 5.
    """
    weights = [fisher.double() for fisher in information] or [torch.ones((), dtype=torch.float64)] * len(sources)
    floor = FLOOR * float(torch.stack(weights).mean()) or 1.0
    total = torch.stack([fisher + floor for fisher in weights]).sum(dim=0)
    terms = (source.double() * (fisher + floor) for source, fisher in zip(sources, weights, strict=True))
    return torch.stack(list(terms)).sum(dim=0) / total

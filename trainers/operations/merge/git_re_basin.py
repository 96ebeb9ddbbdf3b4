"""Git Re-Basin: align the hidden units of independently trained models by permutation, then average."""

from __future__ import annotations

from collections.abc import Mapping

import msgspec
from torch.nn.functional import cosine_similarity

from ripieno.trainers.merging import InMemory, Kept, Plan, get_method, merge, wrap_weights
from ripieno.trainers.merging.weight_matching import Symmetries, find_symmetries, match_weights
from ripieno.trainers.models.flat_parameters import FlatModel
from ripieno.trainers.operations.merge.batch_norm_calibration import DataMergeParams, finalize_merge
from ripieno.trainers.operations.operation_interface import Json, Outputs
from ripieno.trainers.tasks.dataset_splits import Split
from ripieno.trainers.tensors.safetensors_encoding import Tensors
from ripieno.trainers.training.worker_context import Context
from ripieno.trainers.weights.flat_parameter_layout import PARAMETERS

SAMPLES = 2
"""Number of training samples used to trace the model."""


def run_git_re_basin(inputs: Mapping[str, Tensors], params: Mapping[str, Json], context: Context) -> Outputs:
    """Align each flat input "source.<n>" with the mean of the previous ones, and output the mean as "weights".

    Metrics: cosine and cosine_before, the similarity of the first two sources after and before alignment.

    Raises:
        WeightsMismatch: A source does not fit the model.
    Source: See `match_weights`. For more than two models the paper iterates to convergence; this makes one pass.
    """
    request = msgspec.convert(params, DataMergeParams)
    model = context.model(request.model)
    sources = [
        wrap_weights(name, model.layout, inputs[name]) for name in map("source.{}".format, range(request.sources))
    ]
    orders = _trace_permutations(context, model, inputs["source.0"])
    trained = {piece.name for piece in model.layout.pieces}
    aligned = [sources[0]]
    for source in sources[1:]:
        aligned.append(InMemory(source.name, match_weights(orders, source.tensors, _average_sources(aligned), trained)))
    cosines = {
        "cosine_before": _compute_cosine(model, sources[0], sources[1]),
        "cosine": _compute_cosine(model, aligned[0], aligned[1]),
    }
    return {"weights": finalize_merge(model, _average_sources(aligned), aligned, context)}, cosines


def _trace_permutations(context: Context, model: FlatModel, weights: Tensors) -> Symmetries:
    model.load(weights)
    model.module.eval()
    trained = {piece.name for piece in model.layout.pieces}
    parameters = {name: tensor for name, tensor in model.module.named_parameters() if name in trained}
    batch = context.batch(Split.TRAIN, context.order(0)[:SAMPLES])
    with context.randomness():
        return find_symmetries(
            {**parameters, **dict(model.module.named_buffers())}, lambda: context.task.loss(model.module, batch)
        )


def _average_sources(sources: list[InMemory]) -> Tensors:
    kept = Kept()
    merge(Plan(get_method("uniform"), {}, tuple(sources)), kept)
    return kept.tensors


def _compute_cosine(model: FlatModel, first: InMemory, other: InMemory) -> float:
    flat = [model.layout.flatten_state(source.tensors)[PARAMETERS].double() for source in (first, other)]
    return float(cosine_similarity(flat[0], flat[1], dim=0))

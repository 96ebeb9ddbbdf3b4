"""RegMean and RegMean++: merges that use the Gram matrices of each linear layer's inputs."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

import msgspec
import torch
from torch import Tensor

from ripieno.trainers.merging import Kept, Plan, merge, wrap_weights
from ripieno.trainers.merging.method_interface import merge_method
from ripieno.trainers.merging.method_registry import REGMEAN, REGMEAN_PLUSPLUS
from ripieno.trainers.merging.single_tensor_merge import merge_tensor
from ripieno.trainers.merging.source_model_interface import InMemory
from ripieno.trainers.models.flat_parameters import FlatModel
from ripieno.trainers.models.layer_input_gram_matrices import Layers, find_linear_layers, record_input_grams
from ripieno.trainers.operations.merge.batch_norm_calibration import (
    DataMergeParams,
    finalize_merge,
    select_calibration_samples,
)
from ripieno.trainers.operations.operation_interface import Json, Outputs
from ripieno.trainers.tasks.dataset_splits import Split
from ripieno.trainers.tensors.safetensors_encoding import Tensors
from ripieno.trainers.training.worker_context import Context

RIDGE = 1e-6
"""Strength of the ridge term toward the mean of the models, relative to the mean diagonal of the system."""


def run_regmean(inputs: Mapping[str, Tensors], params: Mapping[str, Json], context: Context) -> Outputs:
    """Merge the flat inputs "source.<n>" into "weights"; see `finalize_merge`. The metric "layers" counts regressed
    layers.

    Raises:
        OptionInvalid, ClientIdsMissing, WeightsMismatch.
    Cost: One forward pass over the samples per source, and in_features² floats per layer and source.
    """
    request = msgspec.convert(params, DataMergeParams)
    settings, model = REGMEAN.options(request.options), context.model(request.model)
    sources, layers = _make_sources(request, model, inputs), _find_trainable_layers(model)
    samples = select_calibration_samples(context, request.sources, settings["samples"], settings["data"])
    grams = [
        _compute_input_grams(context, model, inputs[source.name], layers, indices)
        for source, indices in zip(sources, samples, strict=True)
    ]
    options = {name: _make_layer_options(settings, [by_layer[name] for by_layer in grams]) for name in grams[0]}
    kept = Kept()
    merge(Plan(regmean, regmean.options({}), tuple(sources), own=options), kept)
    return {"weights": finalize_merge(model, kept.tensors, sources, context)}, {"layers": float(len(options))}


def run_regmean_plusplus(inputs: Mapping[str, Tensors], params: Mapping[str, Json], context: Context) -> Outputs:
    """Merge like `run_regmean`, layer by layer, using the activations of the already merged earlier layers.

    Cost: One forward pass per layer and source, and the memory of one layer.
    Source: Nguyen et al. 2025, arXiv:2508.03121, which proceeds by blocks of layers and uses RegMean within a block.
    """
    request = msgspec.convert(params, DataMergeParams)
    settings, model = REGMEAN_PLUSPLUS.options(request.options), context.model(request.model)
    sources, layers = _make_sources(request, model, inputs), _find_trainable_layers(model)
    samples = select_calibration_samples(context, request.sources, settings["samples"], "own")
    kept = Kept()
    # Start from the mean, and replace its layers in call order.
    merge(Plan(regmean, regmean.options({}), tuple(sources)), kept)
    called = _compute_input_grams(context, model, model.layout.flatten_state(kept.tensors), layers, samples[0][:2])
    for name in called:
        weights, layer = model.layout.flatten_state(kept.tensors), {name: layers[name]}
        options = _make_layer_options(
            settings, [_compute_input_grams(context, model, weights, layer, indices)[name] for indices in samples]
        )
        kept.tensors[name], _ = merge_tensor(regmean, options, name, None, [source.tensor(name) for source in sources])
    return {"weights": finalize_merge(model, kept.tensors, sources, context)}, {"layers": float(len(called))}


def _make_sources(request: DataMergeParams, model: FlatModel, inputs: Mapping[str, Tensors]) -> Sequence[InMemory]:
    return [wrap_weights(name, model.layout, inputs[name]) for name in map("source.{}".format, range(request.sources))]


def _make_layer_options(options: Mapping[str, object], grams: Sequence[Tensor]) -> Mapping[str, object]:
    return {"grams": grams, "correlations": options["correlations"]}


def _find_trainable_layers(model: FlatModel) -> Layers:
    trained = {piece.name for piece in model.layout.pieces}
    return {name: layer for name, layer in find_linear_layers(model.module).items() if name in trained}


def _compute_input_grams(
    context: Context, model: FlatModel, weights: Tensors, layers: Layers, samples: Tensor
) -> Mapping[str, Tensor]:
    """Return XᵀX of each layer's inputs, divided by the sample count."""
    model.load(weights)
    with context.evaluation_mode(), record_input_grams(layers) as grams:
        model.module.eval()
        for _, batch in context.batches(Split.TRAIN, samples):
            context.task.loss(model.module, batch)
    return {name: gram.div_(len(samples)) for name, gram in grams.items()}


@merge_method("regmean", source="arXiv:2212.09849")
def regmean(
    base: Tensor | None, sources: Sequence[Tensor], *, grams: Sequence[Tensor] = (), correlations: float = 0.9
) -> Tensor:
    """Compute W = Σ WᵢHᵢ (Σ Hᵢ)⁻¹, where Hᵢ is the regularized Gram matrix Gᵢ = XᵢᵀXᵢ of model i's layer inputs.

    Args:
        sources: Wᵢ, of shape [outputs, …]. The remaining dimensions flatten to the size of Gᵢ.
        grams: One per source. Empty for tensors that are not layer weights, which are averaged.
        correlations: Scale of the off-diagonal entries of Gᵢ.
    Holds: equal Wᵢ are unchanged; equal Gᵢ give the mean; with correlations 1, W minimizes Σ ‖XᵢWᵀ - XᵢWᵢᵀ‖².
    Cost: one float64 linear system of the size of Gᵢ.
    Source: Jin et al. 2023, arXiv:2212.09849, equation 2 and section 3.3. We add the ridge term, because dead units
        make Σ Hᵢ singular.
    """
    flat = [source.reshape(len(source), -1).double() if grams else source.double() for source in sources]
    mean = torch.stack(flat).mean(dim=0)
    if not grams:
        return mean
    inputs, target = torch.zeros_like(grams[0], dtype=torch.float64), torch.zeros_like(mean)
    for weights, gram in zip(flat, grams, strict=True):
        scaled = gram.double() * correlations
        scaled.diagonal().copy_(gram.diagonal())
        inputs += scaled
        target += weights @ scaled
    pull = RIDGE * float(inputs.trace()) / len(inputs) or 1.0
    inputs.diagonal().add_(pull)
    target.add_(mean, alpha=pull)
    merged: Tensor = torch.linalg.solve(inputs, target.T).T
    return merged.reshape(sources[0].shape)

"""The conversion of a source's weights for a merged model that `Task.model` builds with other arguments."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

import torch
from torch import Tensor, nn

from ripieno.trainers.merging.errors import OutputsDiffer
from ripieno.trainers.models.flat_parameters import FlatModel
from ripieno.trainers.operations.evaluate import collect_metrics
from ripieno.trainers.tasks.dataset_splits import Split
from ripieno.trainers.tasks.model_outputs import get_logits
from ripieno.trainers.tensors.safetensors_encoding import Tensors
from ripieno.trainers.training.worker_context import Context

SAMPLES = 8  # of the validation split, on which two models' outputs are compared
TOLERANCE, HALF_TOLERANCE = 1e-3, 3e-2  # relative to the outputs' norm; the second for 16-bit rounding after rescaling


def convert_source(state: Tensors, own: Mapping[str, Any], merged: Mapping[str, Any], context: Context) -> Tensors:
    """Return the state dict with which the model of the arguments `merged` computes what that of `own` does.

    That is `state` itself, unless LoRA's scales differ.

    Raises:
        OutputsDiffer: The arguments change the outputs in another way.
    Cost: builds both models, one after the other, and runs each on a few samples.
    """
    scales = _read_scales(context.model(own).module)
    expected = _compute_outputs(state, own, context)
    converted = _rescale(state, scales, context.model(merged))
    found = _compute_outputs(converted, merged, context)
    is_half = context.evaluation_precision in ("bfloat16", "float16") or any(
        parameter.element_size() < 4 for parameter in context.model(merged).module.parameters()
    )
    tolerance = HALF_TOLERANCE if is_half and converted is not state else TOLERANCE
    if expected.shape != found.shape or (found - expected).norm() > tolerance * expected.norm():
        raise OutputsDiffer(dict(own), dict(merged))
    return converted


def convert_base(state: Tensors, own: Mapping[str, Any], merged: Mapping[str, Any], context: Context) -> Tensors:
    """Do as `convert_source` for a base, which is only the origin of task vectors and may compute other outputs."""
    if not _read_scales(context.model(merged).module):
        return state
    scales = _read_scales(context.model(own).module)
    return _rescale(state, scales, context.model(merged))


def _read_scales(model: nn.Module) -> dict[str, float]:
    """Return the scale of each LoRA update by the names of its B factor, as the layers of peft and loralib hold it."""
    scales = {}
    for prefix, layer in model.named_modules():
        scaling = getattr(layer, "scaling", None)
        for name, _ in layer.named_parameters() if isinstance(scaling, Mapping | int | float) else ():
            factor, adapter = f"{name}.".split(".")[:2]
            if factor in ("lora_B", "lora_embedding_B"):
                scale = scaling[adapter] if isinstance(scaling, Mapping) else scaling
                scales[f"{prefix}.{name}".lstrip(".")] = float(scale)  # type: ignore[arg-type, unused-ignore]
    return scales


def _rescale(state: Tensors, scales: Mapping[str, float], target: FlatModel) -> Tensors:
    """Fold the ratio of the scales into each B factor, so that every update scale·BA stays the same."""
    changed = {
        name: (state[name].double() * (scales[name] / scale)).to(state[name].dtype)
        for name, scale in _read_scales(target.module).items()
        if scale and scales.get(name, scale) != scale and name in state
    }
    return {**state, **changed} if changed else state


def _compute_outputs(state: Tensors, arguments: Mapping[str, Any], context: Context) -> Tensor:
    """Return the model's outputs as one flat tensor, or its metrics if the task never calls the model as a whole."""
    model = context.model(arguments)
    model.load(model.layout.flatten_state(state))
    model.module.eval()
    samples = torch.arange(min(SAMPLES, context.samples(Split.VALIDATION)))
    try:
        with context.evaluation_mode():
            batches = context.batches(Split.VALIDATION, samples)
            outputs = [get_logits(context.task._compute_outputs(model.module, batch)) for _, batch in batches]
        return torch.cat([tensor.detach().double().flatten().cpu() for tensor in _iter_tensors(outputs)]).nan_to_num(
            0, 0, 0
        )
    except Exception:  # an error of the user's code is raised again by the metrics
        return torch.tensor([*collect_metrics(model, Split.VALIDATION, samples, context).means().values()])


def _iter_tensors(outputs: Any) -> Iterator[Tensor]:
    if isinstance(outputs, Tensor):
        yield outputs
    elif isinstance(outputs, Mapping | list | tuple):
        for part in outputs.values() if isinstance(outputs, Mapping) else outputs:
            yield from _iter_tensors(part)

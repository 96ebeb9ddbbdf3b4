"""A trained model's outputs for its example input, against which a model that was built again is checked."""

from __future__ import annotations

from collections.abc import Mapping
from itertools import islice
from pathlib import Path

import msgspec
import torch
from safetensors import safe_open
from torch import Tensor, nn
from torch.utils._pytree import tree_map_only

from ripieno.trainers.rng_seeding import seed_rngs
from ripieno.trainers.tasks.example_model_inputs import Call, iter_tensors, load_call

OUTPUTS = "ripieno.outputs"
"""The metadata key of an example file with the `RecordedOutputs`."""

MAX_TENSORS = 8
MAX_VALUES = 1024  # of each tensor
TOLERANCE = 1e-3
ROUGH_TOLERANCE = 5e-2
"""Allowed differences, relative to a value and its tensor's largest. The rough one is for GPUs and 16-bit weights."""

SMALLEST_SCALE = 1e-2
SMALLEST_MASK = 9e3  # a masked logit says nothing about the scale of the others
LARGEST = 1e30  # stands for infinity and NaN, which JSON lacks
CPU = torch.device("cpu")


class RecordedOutputs(msgspec.Struct, frozen=True):
    """Evenly spaced values of each output tensor, or the `problem` that kept them from being recorded.

    Attributes:
        weights_sha256: The hash of the weights that gave them.
        mismatch: How a new model with the contents of the model file has failed to reproduce them, or "".
    """

    values: Mapping[str, list[float]] = {}
    is_rough: bool = False
    problem: str = ""
    weights_sha256: str = ""
    mismatch: str = ""

    def to_metadata(self) -> dict[str, str]:
        return {OUTPUTS: msgspec.json.encode(self).decode()}


class OutputsDiffer(Exception):
    """A model does not compute what the trained one did."""


def record_outputs(model: nn.Module, call: Call, device: torch.device) -> RecordedOutputs:
    """Run the model twice, and keep the outputs that depend neither on random numbers nor on earlier calls."""
    is_rough = device.type != "cpu" or any(parameter.element_size() < 4 for parameter in model.parameters())
    try:
        first = _sample_outputs(model, call, device, seed=0)
        second = _sample_outputs(model, call, device, seed=1)
    except Exception as error:  # raised by user code
        return RecordedOutputs(problem=f"the model cannot be called by itself ({type(error).__name__})")
    values = {
        name: _make_finite(sample).tolist()
        for name, sample in first.items()
        if (sample.is_floating_point() or not is_rough) and _are_close(sample, second.get(name), TOLERANCE / 10)
    }
    return RecordedOutputs(values, is_rough, "" if values else "the model returns no tensor that it can repeat")


def read_outputs(example: Path) -> RecordedOutputs:
    """Return the outputs in an example file. Those of runs up to release 0.4.0 have none."""
    if not example.exists():
        return RecordedOutputs()
    with safe_open(example, "pt") as opened:
        return msgspec.json.decode((opened.metadata() or {}).get(OUTPUTS, "{}"), type=RecordedOutputs)


def check_outputs(model: nn.Module, example: Path) -> str:
    """Like `compare_outputs`, for the call and the outputs in an example file."""
    recorded = read_outputs(example)
    return compare_outputs(model, load_call(example), recorded) if recorded.values else recorded.problem


def compare_outputs(model: nn.Module, call: Call, recorded: RecordedOutputs) -> str:
    """Compare the outputs of a model on the CPU with the recorded ones.

    Returns:
        The reason why they could not be compared, or "".

    Raises:
        OutputsDiffer: They differ.
    """
    try:
        actual = _sample_outputs(model, call, CPU, seed=0)
    except Exception as error:
        if not recorded.is_rough:
            raise
        return f"the model does not run on a CPU ({type(error).__name__})"
    for name, values in recorded.values.items():
        expected = torch.tensor(values, dtype=torch.float64)
        if not _are_close(expected, actual.get(name), ROUGH_TOLERANCE if recorded.is_rough else TOLERANCE):
            raise OutputsDiffer(
                f"built again from its code and weights, the model gives another {name} than it did after training. "
                "Check for a changed file that the task reads, and for state outside the model's state_dict"
            )
    return ""


def _sample_outputs(model: nn.Module, call: Call, device: torch.device, seed: int) -> dict[str, Tensor]:
    args, kwargs = tree_map_only(Tensor, lambda tensor: tensor.to(device, copy=True), (call.args, dict(call.kwargs)))
    modes = {module: module.training for module in model.modules()}
    try:
        with torch.no_grad(), seed_rngs(seed, device):
            outputs = model.eval()(*args, **kwargs)
    finally:
        model.train(modes[model])
        for module, is_training in modes.items():
            module.training = is_training
    samples = {}
    for name, tensor in islice(iter_tensors("output", outputs), MAX_TENSORS):
        flat = (torch.view_as_real(tensor) if tensor.is_complex() else tensor).detach().flatten()
        samples[name] = flat[:: len(flat) // MAX_VALUES + 1].to(CPU, copy=True)
    return samples


def _make_finite(sample: Tensor) -> Tensor:
    return sample.double().nan_to_num(LARGEST).clamp(-LARGEST, LARGEST)


def _are_close(expected: Tensor, actual: Tensor | None, tolerance: float) -> bool:
    if actual is None or actual.shape != expected.shape:
        return False
    sizes = _make_finite(expected).abs()
    scale = max([SMALLEST_SCALE, *sizes[sizes < SMALLEST_MASK].tolist()])
    return torch.allclose(_make_finite(actual), _make_finite(expected), rtol=tolerance, atol=tolerance * scale)

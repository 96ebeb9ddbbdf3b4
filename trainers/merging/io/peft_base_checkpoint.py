"""Matching a peft model with its base checkpoint, and completing a model file that refers to one."""

from __future__ import annotations

from math import prod
from pathlib import Path

import torch
from msgspec.structs import replace
from safetensors.torch import load_file, save_file
from torch import nn

from ripieno.trainers.errors import TrainersError
from ripieno.trainers.merging.io.checkpoint_reader import open_source
from ripieno.trainers.merging.io.huggingface_hub_download import resolve_model_path
from ripieno.trainers.merging.source_model_interface import Source
from ripieno.trainers.tensors.safetensors_encoding import Tensors, fingerprint, same_bits
from ripieno.trainers.weights.lazy_tensors import select_lazily
from ripieno.trainers.weights.model_description import read_description
from ripieno.trainers.weights.peft_adapter_file import BaseReference


def find_base_reference(module: nn.Module, frozen: Tensors) -> BaseReference | None:
    """Find the `frozen` tensors that a peft model's base checkpoint has bit for bit. None for other models."""
    name = getattr(module, "name_or_path", "") if hasattr(module, "peft_config") else ""
    if not name:
        return None
    locations = (name, str(Path(name).resolve())) if Path(name).is_dir() else (f"hf:{name}",)
    try:
        source = _open_base(locations[0])
    except TrainersError, OSError:
        return None
    found = {}
    for key, tensor in frozen.items():
        parts = key.replace(".base_layer.", ".").split(".")
        suffixes = (".".join(parts[start:]) for start in range(len(parts)))  # checkpoints may omit the model's prefix
        stored = next((suffix for suffix in suffixes if suffix in source.headers), None)
        if stored is not None and same_bits(tensor, source.tensor(stored).to(tensor.dtype)):
            found[key] = (stored, str(tensor.dtype).removeprefix("torch."))
    return BaseReference(locations, found, fingerprint(select_lazily(frozen, found))) if found else None


def write_with_base(file: Path, target: Path) -> None:
    """Write a complete copy of a model file that refers to a base checkpoint. Raises TrainersError or OSError."""
    description = read_description(file)
    reference = description.base
    assert reference is not None
    source, found = _find_omitted(reference)
    base = {name: source.tensor(stored).to(dtype, copy=True) for name, (stored, dtype) in found.items()}
    save_file(
        {**reference.verify(file, base), **load_file(file)}, target, replace(description, base=None).to_metadata()
    )


def measure_base(reference: BaseReference) -> int:
    """Return the bytes that a file's omitted tensors take in its model. Raises TrainersError or OSError."""
    source, found = _find_omitted(reference)
    return sum(prod(source.headers[stored].shape) * dtype.itemsize for stored, dtype in found.values())


def _find_omitted(reference: BaseReference) -> tuple[Source, dict[str, tuple[str, torch.dtype]]]:
    """Return the base checkpoint, and for each omitted tensor that it has, its name there and its model's dtype."""
    *preferred, last = reference.locations
    source = _open_base(next((folder for folder in preferred if Path(folder).is_dir()), last))
    dtypes = {str(dtype).removeprefix("torch."): dtype for dtype in vars(torch).values() if type(dtype) is torch.dtype}
    return source, {
        name: (stored, dtypes[dtype])
        for name, (stored, dtype) in reference.tensors.items()
        if stored in source.headers and dtype in dtypes
    }


def _open_base(location: str) -> Source:
    return open_source(location, resolve_model_path(location))

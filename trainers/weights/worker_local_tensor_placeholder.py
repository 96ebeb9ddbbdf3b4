"""A small placeholder for a value that stays in the process that produced it."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING

if TYPE_CHECKING:  # reading a journal must not import torch
    from ripieno.trainers.tensors.safetensors_encoding import Tensors

NAME, MISSING_PREFIX = "elsewhere", "lacked."


def make_remote_ref() -> Tensors:
    """Return the placeholder."""
    import torch

    return {NAME: torch.empty(0, dtype=torch.uint8)}


def is_remote_ref(value: Tensors) -> bool:
    return value.keys() == {NAME}


def split_local_inputs(inputs: Mapping[str, Tensors]) -> tuple[dict[str, Tensors], dict[str, float]]:
    """Return the inputs that are not placeholders, and a metric `lacked.<input>` for each one that is."""
    missing = {MISSING_PREFIX + name: 1.0 for name, value in inputs.items() if is_remote_ref(value)}
    return {name: value for name, value in inputs.items() if MISSING_PREFIX + name not in missing}, missing

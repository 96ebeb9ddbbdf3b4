"""A value that stayed with the process that made it, as all others see it: by a mark of a few bytes."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING

if TYPE_CHECKING:  # who only reads journals does not need torch
    from trainers.numbers.tensors import Tensors

NAME, LACKED = "elsewhere", "lacked."


def mark() -> Tensors:
    """What stands for such a value."""
    import torch

    return {NAME: torch.empty(0, dtype=torch.uint8)}


def is_elsewhere(value: Tensors) -> bool:
    return value.keys() == {NAME}


def here(inputs: Mapping[str, Tensors]) -> tuple[dict[str, Tensors], dict[str, float]]:
    """Those of a work's inputs that are no marks; and for each of the others a metric, lacked.<input>."""
    lacked = {LACKED + name: 1.0 for name, value in inputs.items() if is_elsewhere(value)}
    return {name: value for name, value in inputs.items() if LACKED + name not in lacked}, lacked

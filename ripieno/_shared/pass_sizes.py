"""The sizes of the passes into which a worker has divided a work item's batches, for lack of memory.

They change rounding and dropout. A result therefore reports them as metrics, which are journaled, and a work item that
repeats it has them as the parameter `PASS_SIZES`. If that parameter is empty, the batches are as the spec says.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import TypeAlias

PASS_SIZES = "pass_sizes"
TRAINING, EVALUATION = "training", "evaluation"

COMPARED = {TRAINING: "training_compared", EVALUATION: "evaluation_compared"}
"""Further entries, of value 1: a comparison decides whether passes of that size are allowed, and how they are weighted.

A result has one only if its size alone would not repeat it.
"""

PassSizes: TypeAlias = Mapping[str, int]
"""The samples per pass, by `TRAINING` and `EVALUATION`. A missing entry leaves the size to the spec."""

METRICS = {kind: f"ripieno.{PASS_SIZES}.{kind}" for kind in (TRAINING, EVALUATION, *COMPARED.values())}


def encode_pass_sizes(sizes: PassSizes) -> dict[str, float]:
    """Return the sizes as metrics."""
    return {METRICS[kind]: float(size) for kind, size in sizes.items()}


def read_pass_sizes(metrics: Mapping[str, float]) -> dict[str, int]:
    """Return the sizes among a result's metrics."""
    return {kind: int(metrics[name]) for kind, name in METRICS.items() if name in metrics}


def strip_pass_sizes(metrics: Mapping[str, float]) -> dict[str, float]:
    """Return a result's other metrics."""
    return {name: value for name, value in metrics.items() if name not in METRICS.values()}

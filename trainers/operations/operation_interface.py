"""The type of a worker operation ("kind"): a function of input values, parameters and the process's context."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import NamedTuple, TypeAlias

from ripieno.trainers.tensors.safetensors_encoding import Tensors
from ripieno.trainers.training.worker_context import Context

Json: TypeAlias = "bool | int | float | str | Sequence[Json] | Mapping[str, Json] | None"

Outputs: TypeAlias = tuple[Mapping[str, Tensors], Mapping[str, float]]
"""Values by name, and metrics."""

Kind: TypeAlias = Callable[[Mapping[str, Tensors], Mapping[str, Json], Context], Outputs]
"""A worker operation. Equal inputs, params, seed and work id give bit-identical outputs.

Inputs are never modified, and the caller owns the outputs. It raises TrainersError, or whatever the user's code raises.
"""


class ResultSchema(NamedTuple):
    """The schema of an operation's result, for validating results from untrusted sites.

    Attributes:
        outputs: For each output, a function from the input weights to tensors of the expected shapes and dtypes.
        metrics: The required metrics.
        optional_metrics: The optional metrics.
    """

    outputs: Mapping[str, Callable[[Tensors], Tensors]]
    metrics: frozenset[str]
    optional_metrics: frozenset[str] = frozenset()

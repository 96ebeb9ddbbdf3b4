"""Operations that only move values, so that transfers overlap with a worker's computation."""

from __future__ import annotations

from collections.abc import Mapping

from ripieno.trainers.operations.operation_interface import Json, Outputs
from ripieno.trainers.tensors.safetensors_encoding import Tensors
from ripieno.trainers.training.worker_context import Context


def send(inputs: Mapping[str, Tensors], params: Mapping[str, Json], context: Context) -> Outputs:
    """Output the input "own", a pseudo-gradient kept on this worker, as "gradient". Without it, output nothing."""
    return {"gradient": inputs["own"]} if "own" in inputs else {}, {}


def receive(inputs: Mapping[str, Tensors], params: Mapping[str, Json], context: Context) -> Outputs:
    """Do nothing. Running this prefetches the inputs for a later work item."""
    return {}, {}

"""Work that is asked for its values' sake: inputs travel before it and outputs after it, while a worker computes on."""

from __future__ import annotations

from collections.abc import Mapping

from trainers.kinds.kind import Json, Outputs
from trainers.numbers.tensors import Tensors
from trainers.training.context import Context


def send(inputs: Mapping[str, Tensors], params: Mapping[str, Json], context: Context) -> Outputs:
    """Output "gradient": input "own", a way that had stayed with its worker. None, if that was another process."""
    return {"gradient": inputs["own"]} if "own" in inputs else {}, {}


def receive(inputs: Mapping[str, Tensors], params: Mapping[str, Json], context: Context) -> Outputs:
    """Nothing: its inputs are here now, for the work that will need them."""
    return {}, {}

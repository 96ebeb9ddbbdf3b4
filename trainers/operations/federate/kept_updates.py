"""Updates that stay on the GPU of a run's only worker, which then takes the server's step too.

The output that the engine stores for such an update is a recipe: the work that computes it. The step finds the update
in `KeptValues`, or else follows the recipe. So a lost worker, a resumed run and a replay need nothing from the GPU.
"""

from __future__ import annotations

import json
from collections.abc import Mapping

import msgspec

from ripieno._shared.run_logging import mute_logging
from ripieno.trainers.operations.operation_interface import Json, Kind, Outputs
from ripieno.trainers.tensors.kept_values import download_joined
from ripieno.trainers.tensors.safetensors_encoding import Tensors, view_bytes, wrap_bytes
from ripieno.trainers.training.worker_context import Context

KEEP, RECIPE = "keep", "recipe"
"""The parameter that asks for a recipe, and the only tensor of that output."""


def with_kept_output(kind: Kind, name: str, train: Kind, request_type: type[msgspec.Struct]) -> Kind:
    """Wrap an operation so that, with the parameter "keep", `train` takes its place and the output is a recipe.

    Args:
        name: The name of `train` in `with_kept_inputs`.
        train: Has the one input "weights", and one output, which it leaves on the device.
        request_type: The parameters that `train` reads.
    """

    def run(inputs: Mapping[str, Tensors], params: Mapping[str, Json], context: Context) -> Outputs:
        if not params.get(KEEP):
            return kind(inputs, params, context)
        outputs, metrics = train(inputs, params, context)
        ((output, update),) = outputs.items()
        if context.division.metrics:  # another worker would divide its batches differently
            return {output: download_joined(update)}, metrics
        # A replay adds parameters, among them the number of steps that were taken, and must get the same recipe.
        taken = {"stop_after": int(metrics["steps"])} if "stop_after" in params else {}
        request = msgspec.convert({**params, **taken}, request_type)
        recipe = json.dumps([name, output, msgspec.to_builtins(request), context.work_id], sort_keys=True).encode()
        context.kept.keep_update(inputs["weights"], recipe, update)
        return {output: {RECIPE: wrap_bytes(recipe)}}, metrics

    return run


def with_kept_inputs(kind: Kind, trainers: Mapping[str, Kind]) -> Kind:
    """Wrap `combine` so that it gets the updates in place of their recipes."""

    def resolve(value: Tensors, weights: Tensors, context: Context) -> Tensors:
        if RECIPE not in value:
            return value
        recipe = bytes(view_bytes(value[RECIPE]))
        if (update := context.kept.find_update(weights, recipe)) is not None:
            return update
        name, output, params, work_id = json.loads(recipe)
        with mute_logging():  # the first training has logged already
            update = trainers[name]({"weights": weights}, params, context.begin_work(work_id))[0][output]
        context.kept.keep_update(weights, recipe, update)
        return context.kept.find_update(weights, recipe) or update

    def run(inputs: Mapping[str, Tensors], params: Mapping[str, Json], context: Context) -> Outputs:
        resolved = {name: resolve(value, inputs["weights"], context) for name, value in inputs.items()}
        result = kind(resolved, params, context.begin_work(context.work_id))
        context.kept.drop_updates()
        return result

    return run

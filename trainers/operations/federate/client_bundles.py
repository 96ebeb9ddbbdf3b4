"""Several clients' "local_update" in one work item."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from functools import partial
from typing import Any

from ripieno.trainers.operations.operation_interface import Json, Kind, Outputs
from ripieno.trainers.tensors.safetensors_encoding import Tensors
from ripieno.trainers.training.worker_context import Context


def repeat_for_clients(kind: Kind) -> Kind:
    """Wrap an operation so that it runs once for each set of parameters in "each".

    Each client's outputs, metrics and inputs other than "weights" have the suffix ".<client>". A client that raises has
    no outputs, and the strategy repeats it alone.

    Exact: The bits of one work item per client, since a client is seeded by its name and the round.
    """

    def run(inputs: Mapping[str, Tensors], params: Mapping[str, Json], context: Context) -> Outputs:
        arguments: Any = params["model"]
        work, model = partial(run_each, inputs, params, context), context.find_model_with_base(arguments)
        if model is None:
            return work()
        return model.run_checking_base_once(context.upload_weights(inputs["weights"]), work)

    def run_each(inputs: Mapping[str, Tensors], params: Mapping[str, Json], context: Context) -> Outputs:
        each: Any = params["each"]
        outputs: dict[str, Tensors] = {}
        metrics: dict[str, float] = {}
        for own_params in each:
            suffix = f".{own_params['client']}"
            given = {name.removesuffix(suffix): value for name, value in inputs.items() if name.endswith(suffix)}
            given["weights"] = inputs["weights"]
            with suppress(Exception):  # the user's code may raise anything
                values, numbers = kind(
                    given, {"model": params["model"], **own_params}, context.begin_work(context.work_id)
                )
                outputs |= {name + suffix: value for name, value in values.items()}
                metrics |= {name + suffix: number for name, number in numbers.items()}
        return outputs, metrics

    return run

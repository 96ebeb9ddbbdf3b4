"""A site that trains a sharded model on several processes, transparently to the server."""

from __future__ import annotations

from collections.abc import Callable, Mapping

from ripieno.orchestrator.engine.core.messages import GIVEN, PREPARE, Cause, Failure, Json, Ref, Work
from ripieno.orchestrator.engine.tensor_store.in_process_store import MemoryValues
from ripieno.orchestrator.engine.worker_pools.executor_interface import WorkFailed
from ripieno.orchestrator.federate.sites.allowed_requests import UPDATE
from ripieno.orchestrator.runtime.workers.local_rank_supervision import GangEnded
from ripieno.orchestrator.runtime.workers.multi_rank_worker import make_gang_executor
from ripieno.orchestrator.runtime.workers.work_item_execution import RunOperation
from ripieno.orchestrator.runtime.workers.worker_process_setup import TaskSettings
from ripieno.trainers import Context, Tensors, run_kind
from ripieno.trainers.distributed import RANKS, TRAINER
from ripieno.trainers.operations.model_update_compression import with_compression
from ripieno.trainers.operations.operation_interface import Kind, Outputs

UNSHARDED_PARAMS = ("control", "privacy")


def make_sharded_runner(training: TaskSettings, interrupted: Callable[[], bool]) -> RunOperation:
    """Return an operation runner that uses a gang, except for work with a parameter in `UNSHARDED_PARAMS`."""
    values = MemoryValues()
    gang = make_gang_executor(training, values, interrupted)

    def make_gang_operation(kind: str) -> Kind:
        def execute(inputs: Mapping[str, Tensors], params: Mapping[str, Json], context: Context) -> Outputs:
            refs = {name: Ref(GIVEN + name) for name in inputs.keys() & {"weights"}}
            for name, ref in refs.items():
                values.put(ref, inputs[name])
            produced: Mapping[str, Ref] = {}
            try:
                produced, metrics = gang(Work(context.work_id, 0, kind, refs, {**params, TRAINER: {"engine": "fsdp"}}))
                outputs = {name: values.get(ref) for name, ref in produced.items()}
            except GangEnded as ended:
                raise WorkFailed(Failure(Cause.LOST_WORKER, str(ended))) from ended
            finally:
                values.release([*refs.values(), *produced.values()])
            return outputs, {name: metric for name, metric in metrics.items() if name != RANKS}

        return execute

    kinds = {PREPARE: make_gang_operation(PREPARE), UPDATE: with_compression(make_gang_operation(UPDATE), "update")}

    def run(kind: str, inputs: Mapping[str, Tensors], params: Mapping[str, Json], context: Context) -> Outputs:
        if kind not in kinds or any(map(params.get, UNSHARDED_PARAMS)):
            return run_kind(kind, inputs, params, context)
        return kinds[kind](inputs, params, context)

    return run

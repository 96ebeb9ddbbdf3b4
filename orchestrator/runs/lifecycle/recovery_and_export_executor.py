"""Work that the engine needs outside the core: recomputing lost values, and describing the model for its files.

None of it is journaled, because it changes no decision.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from functools import cached_property

from ripieno._shared.pass_sizes import PASS_SIZES
from ripieno._shared.warning_kinds import Warn
from ripieno.orchestrator.engine.core.engine_interfaces import Values
from ripieno.orchestrator.engine.core.messages import AGGREGATOR, CONTROL, RESIDENT, Cause, Failure, Place, Ref, Work
from ripieno.orchestrator.engine.tensor_store.shared_memory_store import SharedValues
from ripieno.orchestrator.engine.worker_pools.executor_interface import ONLY_OUTPUTS, Execute, WorkFailed
from ripieno.orchestrator.engine.worker_pools.remote_pool import RemotePool
from ripieno.orchestrator.spec import Spec


class DirectExecutor:
    """Runs work items on the run's workers, or in this process if there are none and they would run on its CPU.

    Args:
        paths: Import folders of the task.

    Attributes:
        pool: The run's pool while it is open; None before that and for in-process pools.
        patience_s: Time to wait for a worker.
    """

    def __init__(self, spec: Spec, paths: Sequence[str], values: Values) -> None:
        self.spec, self.values, self._paths = spec, values, paths
        self.pool: RemotePool | None = None
        self.patience_s = spec.times.patience_s

    def execute(self, items: Sequence[Work], refs: Collection[Ref]) -> list[Ref]:
        """Run independent work items, and return their stored outputs, which include the `refs` ones.

        Raises:
            WorkFailed: A work item failed, after retries if its worker was lost, or it has no worker.
        """
        results = {}
        if self.spec.task:  # work that was not divided must not get the sizes that a worker has found since
            items = [work._replace(params={PASS_SIZES: {}, **work.params}) for work in items]
        if self.pool is not None:
            remote = [self._prepare(work, refs) for work in items if _can_run_remotely(work)]
            results = self.pool.execute(remote, self.patience_s)
            on_gpus = self.spec.resources.per_worker.gpu and not self.spec.served
            if len(remote) < len(items) and on_gpus:
                Warn.RECOVERED.emit(
                    "computing_in_engine", because="stored values are damaged", so="the CPU replaces a GPU"
                )
            if len(results) < len(remote) and (on_gpus or self.pool.host):
                raise WorkFailed(
                    Failure(Cause.LOST_WORKER, "no worker is connected. Resume the run when a worker can start")
                )
            if len(results) < len(remote):
                Warn.RECOVERED.emit("computing_in_engine", because="no worker is connected")
        outputs: list[Ref] = []
        for work in items:
            if (result := results.get(work.id)) is None:
                outputs += self.execute_here(work)[0].values()
            elif result.failure is not None:
                raise WorkFailed(result.failure)
            else:
                outputs += result.outputs.values()
        if isinstance(self.values, SharedValues):
            self.values.note_arrival(outputs)
        return outputs

    @cached_property
    def execute_here(self) -> Execute:
        """The executor of this process. Unless one is assigned, the task is loaded on first use."""
        from ripieno.orchestrator.runtime.workers.in_process_task_loading import LocalTask

        return LocalTask(self.spec, self._paths).execute(self.values)

    def _prepare(self, work: Work, outputs: Collection[Ref]) -> Work:
        """Request only the wanted outputs. A run with sites launches no process but its aggregator."""
        prefix = f"{work.id}."
        names = [ref.removeprefix(prefix) for ref in outputs if ref.startswith(prefix)]
        place = Place(role=AGGREGATOR if self.spec.served else work.place.role)
        return work._replace(params={**work.params, ONLY_OUTPUTS: names}, place=place)


def _can_run_remotely(work: Work) -> bool:
    """Return False for work on replicas, which the collective strategy repeats itself unless storage was damaged."""
    return work.counts not in CONTROL and RESIDENT not in work.params

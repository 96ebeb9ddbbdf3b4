"""A task loaded in this process, for replay, plans, and runs that have no worker."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from pkgutil import resolve_name
from typing import TYPE_CHECKING, Any

from ripieno.orchestrator.engine.core.engine_interfaces import Values
from ripieno.orchestrator.engine.core.messages import AGGREGATOR, LEASE, RESIDENT, Ref, Work, make_resident_ref
from ripieno.orchestrator.engine.worker_pools.executor_interface import Execute
from ripieno.orchestrator.runtime.user_code.import_path import add_import_paths
from ripieno.orchestrator.runtime.user_code.working_directory import isolate_user_code
from ripieno.orchestrator.runtime.verb_operations import REPEAT_LEASE
from ripieno.orchestrator.runtime.workers.data_versions import report_data_digests
from ripieno.orchestrator.runtime.workers.model_loading import open_previous
from ripieno.orchestrator.runtime.workers.multi_rank_worker import make_gang_executor, route_to_gang
from ripieno.orchestrator.runtime.workers.work_item_execution import make_executor
from ripieno.orchestrator.runtime.workers.worker_process_setup import TaskSettings, resolve_device
from ripieno.orchestrator.spec import Spec
from ripieno.orchestrator.spec.distributed_backend_options import count_ranks
from ripieno.orchestrator.spec.memory_overrides import get_memory_overrides
from ripieno.trainers import Context, Split, Tensors, load_task, make_deterministic
from ripieno.trainers.training.batch_division import BatchDivision
from ripieno.trainers.training.task_interface import describe_task
from ripieno.trainers.weights.model_description import ModelDescription

if TYPE_CHECKING:
    import torch

    from ripieno.trainers.dry_run import DryRunPlan
    from ripieno.trainers.dry_run.memory_profile import MemoryProfile


class LocalTask:
    """The run's task in this process, with the same seed, threads and import order as on the workers.

    `device` is that of the workers; see `TaskSettings`. The aggregator's work uses the CPU, as it does in a run.

    Raises TaskInvalid. Errors from importing the user's module propagate.
    """

    @isolate_user_code()
    def __init__(self, spec: Spec, paths: Sequence[str] = (), device: str = "cpu") -> None:
        make_deterministic(spec.threads, spec.determinism)
        self._spec, self._paths, self._device = spec, tuple(paths), device
        add_import_paths(*paths)
        overrides = get_memory_overrides(spec)
        with report_data_digests():
            task = load_task(spec.worker_task, compute=overrides.apply(spec.compute))
        batch, precision = spec.evaluation_batch_size, spec.evaluation_precision
        division = BatchDivision(overrides.pass_sizes)
        self._context = Context(
            task, spec.seed, evaluation_batch=batch, evaluation_precision=precision, division=division
        )

    def set_previous(self, files: Mapping[str, Tensors]) -> None:
        """Provide `Task.previous` for the methods other than `execute`, whose work items bring it along."""
        if files:
            self._context.task.previous = open_previous(files, self._context.device)

    def execute(self, values: Values) -> Execute:
        """Return an executor that runs work in this process on `values`."""
        on_cpu = make_executor(values, self._context)
        on_device = make_executor(values, self._context.to(resolve_device(self._device)))

        def execute_by_role(work: Work) -> tuple[Mapping[str, Ref], Mapping[str, float]]:
            return (on_cpu if work.place.role == AGGREGATOR else on_device)(work)

        if self._spec.trainer is None:
            return isolate_user_code()(with_resident_outputs(execute_by_role, values))
        spec = self._spec
        training = TaskSettings(
            spec.task,
            spec.seed,
            spec.threads,
            self._device,
            self._paths,
            str(Path.cwd()),
            spec.evaluation_batch_size,
            count_ranks(spec.resources.per_worker),
            spec.determinism,
            spec.evaluation_precision,
            compute=get_memory_overrides(spec).apply(spec.compute),
            pass_sizes=dict(get_memory_overrides(spec).pass_sizes),
        )
        return isolate_user_code()(
            with_resident_outputs(route_to_gang(execute_by_role, make_gang_executor(training, values)), values)
        )

    @isolate_user_code()
    def inspect[T](self, read: Callable[[Context], T]) -> T:
        """Return what a function reads from the task's context."""
        return read(self._context)

    @isolate_user_code()
    def samples(self, split: Split) -> int:
        return self._context.samples(split)

    @isolate_user_code()
    def count_proxy_samples(self, samples: int) -> int:
        """Return the size of a proxy set of at most this many samples."""
        return len(self._context.draw_proxy(Split.VALIDATION, samples).indices)

    @isolate_user_code()
    def fingerprint_split(self, split: Split) -> Mapping[str, float]:
        """See `Context.fingerprint_split`. Empty if the data may depend on a `Task.previous` that this task lacks."""
        if self._spec.previous and self._context.task.previous is None:
            return {}
        return self._context.fingerprint_split(split)

    @isolate_user_code()
    def describe_data(self) -> ModelDescription:
        """Return the classes, columns and preprocessing of the task's data. Builds no model."""
        return describe_task(self._context, None)

    @isolate_user_code()
    def parameters(self, arguments: Mapping[str, Any] | None = None) -> int:
        """Return the parameter count of the model with these arguments, by default the spec's."""
        return self._context.outline(arguments or self._spec.section.pick_example_model()).layout.parameters

    @isolate_user_code()
    def profile_memory(self, plan: DryRunPlan, gpu: torch.device | None = None) -> MemoryProfile:
        """Measure the model and its passes without loading its weights."""
        from ripieno.trainers.dry_run.memory_profile import profile_memory

        return profile_memory(self._context if gpu is None else self._context.to(gpu), plan)


def with_resident_outputs(execute: Execute, values: Values) -> Execute:
    """Wrap an executor to store worker-resident outputs under the references that the strategy uses."""

    def execute_and_rename(work: Work) -> tuple[Mapping[str, Ref], Mapping[str, float]]:
        outputs, metrics = execute(work)
        if RESIDENT not in work.params:
            return outputs, metrics
        renamed = {name: make_resident_ref(work.id, name) for name in outputs}
        for name, ref in outputs.items():
            values.put(renamed[name], values.get(ref))
        values.release(outputs.values())
        return renamed, metrics

    repeat_lease = resolve_name(REPEAT_LEASE)
    return lambda work: (
        (repeat_lease(work, execute_and_rename, values), {}) if work.kind == LEASE else execute_and_rename(work)
    )

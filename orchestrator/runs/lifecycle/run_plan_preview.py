"""The plan of a run, shown by `ripieno run --check`."""

from __future__ import annotations

import shutil
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from math import prod
from pathlib import Path
from typing import NamedTuple

from ripieno._shared.machine_size import measure_machine
from ripieno._shared.warning_kinds import make_declared_row
from ripieno.cluster.forkserver import ForkServer
from ripieno.cluster.runtime_environment import build_search_path
from ripieno.cluster.shared_memory import SharedFolder
from ripieno.orchestrator.engine.core.messages import Json
from ripieno.orchestrator.engine.storage.uris import redact_credentials
from ripieno.orchestrator.engine.worker_pools.executor_interface import WorkFailed
from ripieno.orchestrator.errors import NoPlace, RunFailed
from ripieno.orchestrator.merge.streaming_merge_plan import build_merge_plan
from ripieno.orchestrator.records.stored_specs import parse_stored
from ripieno.orchestrator.records.summary.run_outcome_types import Plan
from ripieno.orchestrator.runs.preflight.check_cluster_capacity import require_capacity
from ripieno.orchestrator.runs.preflight.memory_estimate import estimate_memory
from ripieno.orchestrator.runs.verb_registry import get_verb
from ripieno.orchestrator.runtime.models.previous_stage_artifacts import map_previous_files
from ripieno.orchestrator.runtime.workers.in_process_task_loading import LocalTask
from ripieno.orchestrator.runtime.workers.ray_prestart import Prestart
from ripieno.orchestrator.runtime.workers.resource_reservations import list_initial_resources
from ripieno.orchestrator.runtime.workers.temporary_worker import launch_single_worker, needs_worker
from ripieno.orchestrator.spec import Spec
from ripieno.orchestrator.spec.multi_stage_specs import resolve_stage
from ripieno.orchestrator.tracking.mlflow_preflight import check_tracking
from ripieno.trainers.merging import describe_bytes


class _TaskPlan(NamedTuple):
    """The rows that need the task, the number of parameters, and why the run cannot fit in memory, or ""."""

    rows: Sequence[tuple[str, str]] = ()
    parameters: int = 0
    refusal: str = ""


def plan_run(spec: Spec, address: str | None, cluster: Prestart | None = None) -> Plan:
    """Load the task and its data and query the cluster's resources, without writing anything.

    Args:
        address: Ray cluster address; None means this machine.
        cluster: Where to start a worker that loads the task, if the run has GPUs or other hosts.

    Raises:
        NoPlace: The cluster is unreachable or too small for the run, or a worker's memory is.
    """
    warning = check_tracking(spec, "check", ForkServer.get_inherited())
    return replace(_make_plan(spec, address, cluster), warnings=(warning,) if warning else ())


def _make_plan(spec: Spec, address: str | None, cluster: Prestart | None) -> Plan:
    if spec.of_files:
        return _plan_file_merge(spec)
    program = spec.command.args[0] if spec.command and spec.command.ray is None else ""  # a job may install its own
    if program and address is None and not shutil.which(program, path=build_search_path()):
        raise NoPlace(
            f"command.args: {program!r} is not an executable program on this machine. Check its name and PATH."
        )
    available, needs = require_capacity(spec, Prestart(address)), list_initial_resources(spec)
    if address is None:  # a local Ray declares as many CPUs as the run needs, so report the real count
        available = {**available, "CPU": float(measure_machine().cpus)}
    verb = get_verb(spec)
    rows, parameters, refusal = _plan_task(spec, cluster) if spec.task else _TaskPlan()
    if refusal:
        raise NoPlace(refusal)
    state = Path(spec.state).resolve()
    return Plan(
        task=spec.task,
        rows=[
            *rows,
            *verb.describe(spec),
            *(make_declared_row(notice) for notice in verb.notices(spec)),
            *_describe_frozen(spec),
            *_describe_stages(spec),
        ],
        parameters=parameters,
        cluster=address or "this machine",
        needs={"CPU": sum(need.cpu for need in needs), "GPU": sum(need.gpu for need in needs)},
        has=available,
        state=state,
        tracking_uri=redact_credentials(spec.tracking_uri(state)) if spec.tracking.enabled else "",
    )


def _plan_task(spec: Spec, cluster: Prestart | None) -> _TaskPlan:
    """Load the task where its workers would, and plan there."""
    if cluster is not None and needs_worker(spec, cluster.address):
        with suppress(NoPlace), launch_single_worker(spec, cluster) as worker:  # the dry run reports NoPlace
            try:
                return worker.call(_load_and_plan, spec.model_dump(mode="json"))
            except WorkFailed as error:
                raise RunFailed(error.failure.message, traceback=error.failure.traceback) from error
        return _plan_locally(spec, is_on_worker_host=False)
    return _plan_locally(spec)


def _load_and_plan(folder: SharedFolder, spec: Json) -> _TaskPlan:
    return _plan_locally(parse_stored(spec))


def _plan_locally(spec: Spec, *, is_on_worker_host: bool = True) -> _TaskPlan:
    from ripieno.trainers.devices import find_accelerator, get_memory_bytes
    from ripieno.trainers.dry_run import DryRunPlan

    spec = get_verb(spec).resolved(spec) if spec.predict else spec  # the model's file has its arguments
    local = LocalTask(spec)
    local.set_previous(map_previous_files(spec))
    rows, planned = get_verb(spec).plan(spec, local), get_verb(spec).dry_run(spec)
    plan = DryRunPlan(spec.section.pick_example_model(), evaluated_splits=()) if planned is None else planned.plan
    if spec.trainer or spec.served:  # their passes are not estimated
        plan = replace(plan, trained_splits=(), evaluated_splits=())
    share = spec.resources.per_worker.gpu
    gpu = find_accelerator() if share and is_on_worker_host else None
    profile = local.profile_memory(plan, gpu)
    gpu_bytes = 0 if gpu is None else int(get_memory_bytes(gpu) * min(share, 1))
    host_bytes = measure_machine().memory_bytes if is_on_worker_host else 0
    memory = estimate_memory(spec, profile, plan.batch_size, gpu_bytes, host_bytes)
    return _TaskPlan([*rows, *memory.rows], profile.parameters, memory.refusal)


def _describe_frozen(spec: Spec) -> Iterator[tuple[str, str]]:
    if patterns := spec.section.frozen:
        yield "frozen", ", ".join(patterns)


def _plan_file_merge(spec: Spec) -> Plan:
    """Plan a merge of files from their headers only."""
    verb = get_verb(spec)
    merge, state = build_merge_plan(verb.resolved(spec)), Path(spec.state).resolve()
    memory = f"at most {describe_bytes(merge.peak_bytes)}, including the files being read"
    return Plan(
        task="",
        rows=[*verb.describe(spec), ("memory", memory), ("disk", describe_bytes(merge.result_bytes))],
        parameters=sum(prod(header.shape) for header in merge.result.values()),
        cluster="",
        needs={},
        has={},
        state=state,
        tracking_uri=redact_credentials(spec.tracking_uri(state)) if spec.tracking.enabled else "",
    )


def _describe_stages(spec: Spec) -> Iterator[tuple[str, str]]:
    """Yield one row for each later stage of a chain."""
    before = spec.verb
    for number, stage in enumerate(spec.then, start=1):
        later = resolve_stage(spec, number, f"r-….{number}-{before}", {})
        yield f"then {stage.verb}", "; ".join(f"{name} {value}" for name, value in get_verb(later).describe(later))
        before = stage.verb

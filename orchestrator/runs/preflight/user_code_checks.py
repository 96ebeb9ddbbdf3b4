"""The checks that execute user code, in a short-lived child process or on a worker.

The engine never holds a model, and its host may have neither a GPU nor the memory for one.
"""

from __future__ import annotations

import json
import os
import socket
import sys
from collections.abc import Callable, Mapping, Sequence
from multiprocessing.connection import Connection
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

from ripieno._shared.run_format import FORMAT
from ripieno._shared.warning_kinds import Warn
from ripieno.cluster.device_errors import may_be_device_fault
from ripieno.cluster.forkserver import Child, ChildEnded, ForkServer, ForkServerUnavailable
from ripieno.cluster.shared_memory import SharedFolder
from ripieno.orchestrator.engine.core.messages import Cause
from ripieno.orchestrator.engine.worker_pools.executor_interface import WorkFailed
from ripieno.orchestrator.errors import NoPlace
from ripieno.orchestrator.runs.preflight.check_environment import check_user_code, check_without_task
from ripieno.orchestrator.runs.preflight.exception_conversion import run_guarded
from ripieno.orchestrator.runtime.workers.rpc_serialization import decode_result, encode_value
from ripieno.orchestrator.runtime.workers.start_report import start_reporter
from ripieno.orchestrator.spec.field_validation import validate_fields
from ripieno.orchestrator.spec.top_level_schema import Spec
from ripieno.orchestrator.spec.validation_errors import Violation
from ripieno.orchestrator.spec.yaml_loading import Source

if TYPE_CHECKING:
    from ripieno.orchestrator.runtime.workers.ray_prestart import Prestart
    from ripieno.orchestrator.runtime.workers.temporary_worker import SingleWorker

OTHER_RELEASE = Violation(
    (("task",),),
    "task: the process that checks the task runs another Ripieno release than the run's main process. Install one "
    "release on all machines, and start the run again.",
)


def check_in_child(fork_server: ForkServer, source: Source, spec: Spec) -> Sequence[Violation]:
    """Run `check_user_code` in a child of the fork server, or in this process if none can be started.

    Args:
        source: The data that `spec` was validated from.
    """
    parent_end, child_end = socket.socketpair()
    with Connection(parent_end.detach()) as connection:
        try:
            with child_end:
                request = encode_value(_build_request(source)).encode()
                streams = child_end.fileno(), 2, 2  # stdout may be reserved for JSON
                child = fork_server.fork(f"{__name__}:serve", "", name="dry-run", path=sys.path, streams=streams)
        except ForkServerUnavailable, TypeError:
            return check_user_code(spec)
        with child:
            try:
                connection.send_bytes(request)
                # The engine needs torch too, and imports it here while the child works.
                from ripieno.trainers.tasks.source_code_hashes import remember_source_files

                violations, files = decode_result(_run_checks, connection.recv_bytes())
            except EOFError, OSError:
                return [Violation((("task",),), f"task: the dry run of {spec.task} {_describe_exit(child)}.")]
    for task, found in files.items():
        remember_source_files(task, found)
    return list(violations)


def serve(_: str) -> None:
    """Receive a spec's data on stdin, and reply with its violations and the source files of its tasks."""
    connection = Connection(os.dup(0))
    with Path(os.devnull).open() as devnull:
        os.dup2(devnull.fileno(), 0)  # user code may read stdin
    spec = _read_request(json.loads(connection.recv_bytes()))
    connection.send_bytes(encode_value(_run_checks(spec) if spec else ([OTHER_RELEASE], {})).encode())


def _build_request(source: Source) -> dict[str, Any]:
    return {**source.data, "format": FORMAT}


def _read_request(data: Mapping[str, Any]) -> Spec | None:
    """Return the spec to check, or None if an engine of another release sent it."""
    return validate_fields(Source(dict(data)))[0] if data.get("format") == FORMAT else None


def _run_checks(spec: Spec, use_gpu: bool = False) -> tuple[Sequence[Violation], Mapping[str, tuple[Path, list[Path]]]]:
    from ripieno.trainers.tasks.source_code_hashes import list_source_files

    violations = [*run_guarded(("task",), check_user_code, spec, use_gpu=use_gpu)]
    tasks = {spec.task, *(stage.task for stage in spec.then if stage.task)}
    return violations, {task: list_source_files(task) for task in tasks}


def _describe_exit(child: Child) -> str:
    try:
        child.wait()
    except ChildEnded as ended:
        return f"{ended}. Check for a crash in native code or a lack of memory"
    return "exited without a result"


class _Report(NamedTuple):
    """A worker's findings. `without_task` has those that need no task, such as input files that its host lacks."""

    violations: Sequence[Violation]
    without_task: Sequence[Violation]
    source_files: Mapping[str, tuple[Path, list[Path]]]


def check_on_worker(
    cluster: Prestart, source: Source, check_here: Callable[[Spec], Sequence[Violation]], spec: Spec
) -> Sequence[Violation]:
    """Run `check_user_code` on a worker if the run needs that and one can be started, or else call `check_here`.

    Args:
        source: The data that `spec` was validated from.
    """
    from ripieno.cluster.launchers import CannotFit
    from ripieno.orchestrator.runs.preflight.check_cluster_capacity import start_nodes
    from ripieno.orchestrator.runtime.workers.temporary_worker import WorkerTimeout, launch_single_worker, needs_worker

    if not needs_worker(spec, cluster.address):
        return check_here(spec)
    if refusals := [*start_nodes(spec, cluster)]:
        return refusals
    try:
        with launch_single_worker(spec, cluster) as worker:
            report = _request_report(worker, _build_request(source))
            cluster.gpu = worker.gpu
    except NoPlace as error:
        if isinstance(error, WorkerTimeout) and start_reporter.can_requeue:
            return _give_up_start(str(error), error.node_ids)
        Warn.RECOVERED.log(
            "warning: the dry run (a short test before training) uses this machine's CPU, because no worker could be "
            "started for it: %s",
            "none of the present nodes can hold one" if isinstance(error.__cause__, CannotFit) else error,
        )
        return check_here(spec)
    except WorkFailed as error:
        if error.failure.cause is Cause.LOST_NODE and start_reporter.can_requeue:
            return _give_up_start("the worker's node was lost or drained")
        return [Violation((("task",),), f"task: the dry run of {spec.task} failed: {error.failure.message}.")]
    if report is None:
        return check_here(spec)
    from ripieno.trainers.tasks.source_code_hashes import remember_source_files

    for task, (root, files) in report.source_files.items():
        if root.is_dir():  # skip a copy that exists only on another host
            remember_source_files(task, (root, files))
    violations = [violation for violation in report.violations if violation not in report.without_task]
    if unconfirmed := {violation.paths[0] for violation in report.without_task}:  # only this process reads input files
        violations += [violation for violation in check_without_task(spec) if violation.paths[0] in unconfirmed]
    return violations


def _give_up_start(cause: str, node_ids: Sequence[str] = ()) -> Sequence[Violation]:
    """Have the controller place the run again, and return the error that ends this engine."""
    reason = f"in the dry run, {cause.rstrip('.')}"
    start_reporter.report_failure(reason, node_ids)
    return [Violation(((),), f"{reason}.")]


def _request_report(worker: SingleWorker, request: Mapping[str, Any]) -> _Report | None:
    """Return the worker's report, or None if its errors may be those of its GPU. Raises WorkFailed."""
    try:
        report = worker.call(_report_from_worker, request)
    except WorkFailed as error:
        if _suspect_gpu(worker, [error.failure.message]):
            return None
        raise
    of_task = (violation for violation in report.violations if violation not in report.without_task)
    errors = [violation.message for violation in of_task if violation.fallback == ""]
    return None if errors and _suspect_gpu(worker, errors) else report


def _suspect_gpu(worker: SingleWorker, errors: Sequence[str]) -> bool:
    """Return whether the worker's GPU may have caused these errors, and warn if so."""
    suspicious = (f"{error.rstrip('.')} (on {worker.location})" for error in errors if may_be_device_fault(error))
    fault = next(suspicious, "") or worker.find_gpu_fault()
    if fault:
        Warn.RECOVERED.log(
            "warning: the dry run (a short test before training) is repeated on this machine's CPU, because its GPU "
            "may be faulty: %s",
            fault,
        )
    return bool(fault)


def _report_from_worker(folder: SharedFolder, data: Any) -> _Report:
    if (spec := _read_request(data)) is None:
        return _Report([OTHER_RELEASE], [], {})
    without_task = check_without_task(spec)
    violations, source_files = _run_checks(spec, use_gpu=spec.resources.per_worker.gpu > 0)
    return _Report(violations, without_task, source_files)

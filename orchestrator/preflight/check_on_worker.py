"""The checks that execute user code, on a worker: the engine's host may have neither a GPU nor the memory."""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

from ripieno.cluster.shared_memory import SharedFolder
from ripieno.orchestrator.errors import NoPlace
from ripieno.orchestrator.pools.executor_interface import WorkFailed
from ripieno.orchestrator.preflight.check_environment import check_user_code, check_without_task
from ripieno.orchestrator.preflight.unexpected_errors import run_guarded
from ripieno.orchestrator.spec.field_errors import validate_fields
from ripieno.orchestrator.spec.top_level import Spec
from ripieno.orchestrator.spec.validation_errors import Violation
from ripieno.orchestrator.spec.yaml_loading import Source

if TYPE_CHECKING:
    from ripieno.orchestrator.workers.ray_prestart import Prestart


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
    from ripieno.orchestrator.workers.temporary_worker import launch_single_worker, needs_worker

    if not needs_worker(spec, cluster.address):
        return check_here(spec)
    try:
        with launch_single_worker(spec, cluster) as worker:
            report, cluster.gpu = worker.call(_check, source.data), worker.gpu
    except NoPlace as error:
        logging.getLogger("ripieno").warning("warning: the dry run uses this machine's CPU, not a worker: %s", error)
        return check_here(spec)
    except WorkFailed as error:
        return [Violation((("task",),), f"task: the dry run of {spec.task} failed: {error.failure.message}.")]
    from ripieno.trainers.tasks.source_hashes import remember_source_files

    for task, (root, files) in report.source_files.items():
        if root.is_dir():  # and not a copy on another host
            remember_source_files(task, (root, files))
    violations = [violation for violation in report.violations if violation not in report.without_task]
    if unconfirmed := {violation.paths[0] for violation in report.without_task}:  # only this process reads input files
        violations += [violation for violation in check_without_task(spec) if violation.paths[0] in unconfirmed]
    return violations


def _check(folder: SharedFolder, data: Any) -> _Report:
    from ripieno.trainers.tasks.source_hashes import list_source_files

    spec, _ = validate_fields(Source(data))
    without_task = check_without_task(spec)
    violations = [*run_guarded(("task",), check_user_code, spec, use_gpu=spec.resources.per_worker.gpu > 0)]
    tasks = {spec.task, *(stage.task for stage in spec.then if stage.task)}
    return _Report(violations, without_task, {task: list_source_files(task) for task in tasks})

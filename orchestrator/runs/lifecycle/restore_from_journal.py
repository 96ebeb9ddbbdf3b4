"""Restoration of the core from a run's journal, with every value that it may still use."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from itertools import islice

import structlog

from ripieno._shared.warning_kinds import Warn
from ripieno.orchestrator.engine.core import Core
from ripieno.orchestrator.engine.core.messages import DEVICE, WORKER, Ref, Work, is_restored
from ripieno.orchestrator.engine.journal.code_version import get_code_version
from ripieno.orchestrator.engine.journal.records import Ended
from ripieno.orchestrator.engine.journal.snapshots import RestorePoint
from ripieno.orchestrator.engine.tensor_store.garbage_collection_roots import find_idle_refs, find_live_refs
from ripieno.orchestrator.engine.worker_pools.executor_interface import WorkFailed
from ripieno.orchestrator.errors import JournalDamaged, RunFailed, ValueMissing
from ripieno.orchestrator.runs.lifecycle.garbage_collection import collect_rarely
from ripieno.orchestrator.runs.lifecycle.recovery_and_export_executor import DirectExecutor
from ripieno.orchestrator.runs.lifecycle.run_folder_creation import describe_this_machine, end_journal
from ripieno.orchestrator.runs.lifecycle.run_storage_handles import OpenRun
from ripieno.orchestrator.runs.replay.dataset_change_detection import DataWatch
from ripieno.orchestrator.runs.replay.journal_replay import (
    register_checksums,
    require_same_decisions,
    restore,
)
from ripieno.orchestrator.runs.replay.lost_tensor_recomputation import Recomputation
from ripieno.orchestrator.runs.state_machine_factory import build_core
from ripieno.orchestrator.runtime.workers.worker_process_setup import GPU
from ripieno.orchestrator.tracking import Tracker
from ripieno.trainers.tasks.source_code_hashes import find_changed_sources

TRUNCATED_NOTE = "metrics that were discarded from the journal (keep_journal: since_snapshot)"
CODE_CHANGED_NOTE = (
    "the run can continue with the changed Ripieno code, but new results may not be bit-identical to those of the "
    "original code"
)
DEVICE_CHANGED_NOTE = (
    "rounding and random numbers differ between devices, so the weights will differ from those of an uninterrupted "
    "run, and `ripieno replay` will not be able to verify the weights"
)

_log = structlog.get_logger()


@collect_rarely()  # collections would take most of the time that a large search's snapshots need
def restore_core(run: OpenRun, tracker: Tracker | None) -> tuple[Core, Recomputation]:
    """Restore the core from the newest snapshot whose values can be read or recomputed.

    Returns the core and the work that `recompute` must do before the core can run.

    Events that MLflow may have missed are sent to `tracker` again.

    Raises:
        RunFailed: The journal leads to a failure.
        DecisionMismatch: This code makes different decisions than the recorded ones.
        BadInput: A task's trials would get other hyperparameters than those that they were trained with.
        ValueMissing: An input of the run no longer exists.
    """
    points = list(run.snapshots.points(run.journal))
    _log_changes(run, points)
    cause = ""
    for number, point in enumerate(points[:-1]):
        try:
            return _restore_from(run, points[number:], tracker)
        except ValueMissing as missing:
            Warn.RECOVERED.emit("snapshot_passed_over", wakes=point.batches, reason=str(missing))
            cause = cause or str(missing).rstrip(".")
    try:
        return _restore_from(run, points[-1:], tracker)
    except JournalDamaged as damaged:
        if not cause and run.spec.keep_journal == "all":
            raise
        cause = cause or f"{run.files.snapshots} has no intact one"
        reason = f"no snapshot can be restored ({cause}), and {damaged.reason}"
        raise JournalDamaged(damaged.file, damaged.offset, reason) from damaged


def _restore_from(run: OpenRun, points: Sequence[RestorePoint], tracker: Tracker | None) -> tuple[Core, Recomputation]:
    """Restore the core from `points[0]`, the newest of the given points."""
    point, core = points[0], build_core(run.spec)
    if tracker:
        _backfill_tracker(run, points, tracker)
    run.values.register_checksums({**run.started.given, **point.checksums})
    try:
        records = register_checksums(run.journal.records(point.since), run.values)
        lineage = restore(core, records, point, run.started.code, [tracker] if tracker else [])
        needed = {ref for ref in find_live_refs(core) if is_restored(ref)}
        run.shared.remove(set(run.shared.names()) - needed)  # drop a killed engine's unreferenced values
        return core, lineage.plan(needed, run.values, find_idle_refs(core, run.values))
    except RunFailed as failed:  # the previous engine was killed before it recorded the failure
        end_journal(run.journal, Ended("failed", failed.reason, "", core.state.decisions))
        raise


def require_same_data(watch: DataWatch, executor: DirectExecutor) -> None:
    """Compare a resumed run's data with its record, on a worker if it has any. Raises DataChanged."""

    def execute(work: Work) -> Mapping[str, float]:
        if executor.pool is None:
            return executor.execute_here(work)[1]
        result = executor.pool.execute([work], executor.patience_s).get(work.id)
        return result.metrics if result else {}

    watch.require_same_data(execute)


def recompute(recomputation: Recomputation, executor: DirectExecutor, keep: Collection[Ref], cause: str) -> None:
    """Recompute lost values on the workers, and release those outside `keep` afterwards. Raises RunFailed."""
    if not recomputation.work_items:
        return
    because = f"they were lost with {cause}"
    _log.info("recomputing_values", work_items=len(recomputation.work_items), because=because)
    lost = sum(ref not in executor.values for ref in keep)
    _log.info("values_are_made_again", values=lost, because=because)  # the same event by its first name
    try:
        recomputation.run(executor.values, executor.execute, keep, 2 * executor.spec.section.max_worker_count)
    except WorkFailed as error:
        reason = (
            f"the run cannot continue: weights or other tensors were lost with {cause}, and recomputing them "
            f"failed: {error}"
        )
        raise RunFailed(reason, traceback=error.failure.traceback) from error


def recover_values(run: OpenRun, executor: DirectExecutor, cause: str, lost: Collection[Ref]) -> None:
    """Recompute values that were lost with `cause`, from the newest usable snapshot. Raises RunFailed."""
    live, problem = {*map(Ref, run.shared.names()), *lost}, ""
    for point in run.snapshots.points(run.journal):
        try:
            lineage = restore(build_core(run.spec), run.journal.records(point.since), point, run.started.code)
            return recompute(lineage.plan(lost, run.values), executor, live, cause)
        except (ValueMissing, JournalDamaged) as error:
            problem = problem or str(error)
    raise RunFailed(
        f"weights or optimizer state were lost with {cause}, and cannot be recomputed: {problem.rstrip('.')}. "
        "Try `ripieno resume`; if that fails too, start a new run"
    )


def _backfill_tracker(run: OpenRun, points: Sequence[RestorePoint], tracker: Tracker) -> None:
    """Send the tracker the events before `points[0]` that MLflow missed during an outage or an engine crash."""
    recorded_s, until = tracker.recorded_s, points[0]
    since = next(point for point in points if point.now_s <= recorded_s)
    if since is until:
        return
    records = islice(run.journal.records(since.since), until.since - since.since)
    try:
        restore(build_core(run.spec), records, since, run.started.code, [tracker])
    except JournalDamaged:
        tracker.note_missing(TRUNCATED_NOTE)


def log_device_change(run: OpenRun, core: Core, device: str) -> None:
    """Warn if the workers of a resumed run have another type of device than its previous ones."""
    workers = [
        worker for worker in core.state.placement.workers.values() if worker.role == WORKER and not run.spec.served
    ]
    before = {worker.labels.get(DEVICE, "cpu") for worker in workers} or {_get_first_device(run)}
    unnamed = GPU in {*before, device} and "cpu" not in {*before, device}
    if before != {device} and not unnamed:
        Warn.ROUNDING.emit("other_device", before=", ".join(sorted(before)), now=device, so=DEVICE_CHANGED_NOTE)


def _get_first_device(run: OpenRun) -> str:
    fingerprint = run.started.fingerprint
    return str(fingerprint.get("device", "cpu")) if isinstance(fingerprint, Mapping) else "cpu"


def _log_changes(run: OpenRun, points: Sequence[RestorePoint]) -> None:
    """Log changes to the machine, Ripieno or the task since the run started. Raises DecisionMismatch."""
    original, current = run.started.code, get_code_version()
    before, now = run.started.fingerprint, describe_this_machine(_get_first_device(run), run.spec)
    if now != before and describe_this_machine(_get_first_device(run)) != before:  # earlier releases always asked torch
        Warn.ROUNDING.emit("other_machine", before=before, now=now, so="results may differ by rounding")
    if not {original.decides, (points[0].code or original).decides} <= {current.decides}:
        require_same_decisions(run.spec, run.journal, points, original)
    if original != current:
        Warn.ROUNDING.emit("other_code", before=str(original), now=str(current), so=CODE_CHANGED_NOTE)
    if not run.spec.task:
        return
    run.local()  # imports the task from its original location
    if files := find_changed_sources(run.spec.task, run.started.sources):
        Warn.AS_WRITTEN.emit(
            "task_changed", files=", ".join(files), so="the rest of the run uses the changed task code"
        )

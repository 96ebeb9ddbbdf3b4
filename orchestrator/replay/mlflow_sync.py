"""`ripieno track sync`: sends MLflow the data it missed, from the journal."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace
from pathlib import Path

from ripieno.orchestrator.environment.environment_activation import activate_for_reading
from ripieno.orchestrator.errors import BadInput
from ripieno.orchestrator.journal.records import Record
from ripieno.orchestrator.replay.journal_replay import ReplayCheck
from ripieno.orchestrator.replay.stored_run_reader import RecordedRun, read_run
from ripieno.orchestrator.spec import Spec
from ripieno.orchestrator.storage.safe_file_writes import private_files
from ripieno.orchestrator.tracking import FinalRecord, Tracker, TrackingReport, load_final
from ripieno.orchestrator.tracking.mlflow_destination import get_destination
from ripieno.orchestrator.user_code.working_directory import use_original_directory
from ripieno.orchestrator.verbs.state_machine_factory import build_core

WRITER_TIMEOUT_S = 120.0  # per message to a busy writer process
TIMEOUT_S = 600.0  # for the writer to finish after the last message


class NotTracked(BadInput):
    """The run was started with tracking off."""

    def __init__(self, run: str) -> None:
        super().__init__(run)
        self.run = run

    def __str__(self) -> str:
        return (
            f"run {self.run} is not tracked (tracking.enabled is false in its spec), so nothing is sent to MLflow. "
            "To use MLflow, start a new run with tracking.enabled: true"
        )


@private_files()
def sync_tracking(folder: Path) -> TrackingReport:
    """Replay a run and send MLflow the missing metrics, plus the artifacts if the run has ended.

    Round metrics are skipped if this code makes different decisions than the recorded ones, because they would be
    wrong.

    Raises:
        NotTracked: Tracking is disabled for the run.
        JournalDamaged: The journal is truncated or damaged.

    Cost: two replays of the decisions, plus MLflow's logging time.
    """
    run = read_run(folder)
    if not run.spec.tracking.enabled:
        raise NotTracked(run.files.run)
    activate_for_reading(run.spec, run.started, run.files.state)  # logging the model imports the task
    with use_original_directory(run.started):
        return _send_missing(run)


def _send_missing(run: RecordedRun) -> TrackingReport:
    files, journal, started, spec = run
    replayable = not journal.is_first_release() and _replays_identically(spec, journal.records())
    tracker = Tracker.catch_up(started, files.path, get_destination(spec, files, started), WRITER_TIMEOUT_S)
    if replayable:
        ReplayCheck(build_core(spec), [tracker]).run(journal.records())
    report = tracker.finish(load_final(files.path) or FinalRecord("interrupted"), TIMEOUT_S)
    if replayable:
        return report
    left_out = (
        f"The training metrics of run {files.run} were not sent to MLflow, because this Ripieno version cannot replay "
        f"the run. Run `ripieno track sync` with the version that wrote the run, {started.code}."
    )
    return replace(report, complete=False, message=left_out if report.complete else f"{report.message} {left_out}")


def _replays_identically(spec: Spec, records: Iterable[Record]) -> bool:
    """Return whether this code reproduces the run's decisions."""
    compared = ReplayCheck(build_core(spec))
    compared.run(records)
    return not compared.differing

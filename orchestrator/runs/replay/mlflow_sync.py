"""`ripieno track sync`: sends MLflow the data it missed, from the run's outcome log."""

from __future__ import annotations

import shlex
import sys
from dataclasses import replace
from pathlib import Path

from ripieno._shared.uri_detection import describe_database_uri
from ripieno.orchestrator.engine.storage.mlflow_uris import is_unity_catalog, make_absolute
from ripieno.orchestrator.engine.storage.safe_file_writes import private_files
from ripieno.orchestrator.engine.storage.uris import redact_credentials
from ripieno.orchestrator.errors import BadInput
from ripieno.orchestrator.records.stored_outcomes import read_batches
from ripieno.orchestrator.records.stored_run_reader import RecordedRun, list_stage_folders, read_run
from ripieno.orchestrator.records.summary.registration_outcome import apply_stage_registrations
from ripieno.orchestrator.records.summary.run_outcome_file import load_outcome, save_outcome
from ripieno.orchestrator.records.summary.run_outcome_types import Outcome
from ripieno.orchestrator.runs.location.decision import choose_location, find_command_cluster
from ripieno.orchestrator.runs.location.entry_points import STORED_RUN, Call
from ripieno.orchestrator.runtime.environment.environment_activation import activate_for_reading
from ripieno.orchestrator.runtime.user_code.kept_code import use_run_code
from ripieno.orchestrator.runtime.user_code.working_directory import use_original_directory
from ripieno.orchestrator.search.stored_trial_runs import read_trial_runs
from ripieno.orchestrator.tracking import FinalRecord, Tracker, TrackingReport, load_final
from ripieno.orchestrator.tracking.mlflow_destination import Destination, get_destination
from ripieno.orchestrator.tracking.mlflow_preflight import find_problem
from ripieno.orchestrator.tracking.store_schemes import describe_file_store
from ripieno.orchestrator.tracking.tracking_outcome import apply_report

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


class DestinationUnusable(BadInput):
    """MLflow at the URI of `track sync --to` cannot take the run. The argument is the message."""


@private_files()
def sync_tracking(folder: Path, to: str | None = None, registry: str | None = None) -> TrackingReport:
    """Send MLflow a run's missing metrics, plus the artifacts if the run has ended.

    Args:
        to: A tracking URI to use instead of the run's. MLflow's rules then choose the registry for it.
        registry: A model registry to use instead.

    Raises:
        DestinationUnusable: Nothing was sent.
        NotTracked: Tracking is disabled for the run.
        JournalDamaged: The journal is damaged.
    """
    run = read_run(folder)
    if not run.spec.tracking.enabled:
        raise NotTracked(run.files.run)
    activate_for_reading(run.spec, run.started, run.files.state)  # logging the model imports the task
    destination = replace(get_destination(run.spec, run.files, run.started), cluster=find_command_cluster())
    stored = run.spec.model_copy(update={"state": str(run.files.state.absolute())})
    options = ""
    if to is not None:
        destination = replace(destination, uri=_check_uri("--to", to), registry=None)
        options += f" --to {shlex.quote(redact_credentials(destination.uri))}"
        if (problem := find_problem(destination, ())) is not None:
            raise DestinationUnusable(f"--to: cannot send run {run.files.run}: {problem.message}.")
    if registry is not None:
        destination = replace(destination, registry=_check_uri("--registry", registry))
        options += f" --registry {shlex.quote(redact_credentials(registry))}"
    with use_original_directory(run.started), use_run_code(run.files, run.started):
        if not options and not run.started.parent:
            for notice in choose_location(Call(STORED_RUN), stored).notices:
                print(notice.kind.line(notice.message), file=sys.stderr)
        report = _send_missing(run, destination, options)
    if to is not None and run.spec.runs_command:
        return replace(report, message=f"{report.message} What the command itself logged to MLflow is not copied.")
    return report


def _check_uri(option: str, uri: str) -> str:
    """Return an option's URI with an absolute path. Raises DestinationUnusable."""
    if why := describe_database_uri(uri) or ("" if is_unity_catalog(uri) else describe_file_store(uri)):
        raise DestinationUnusable(f"{option}: {why}.")
    return make_absolute(uri)


def retry_registration(outcome: Outcome) -> Outcome:
    """Register what a trained run or chain could not, and return its new outcome."""
    if not outcome.unregistered:
        return outcome
    for folder in dict.fromkeys([outcome.folder, *list_stage_folders(outcome.folder)]):
        run = read_run(folder.absolute())
        with use_original_directory(run.started), use_run_code(run.files, run.started):
            _send_missing(run, get_destination(run.spec, run.files, run.started))
    return load_outcome(outcome.folder) or outcome


def _send_missing(run: RecordedRun, destination: Destination, options: str = "") -> TrackingReport:
    files, _, started, spec = run
    tracker = Tracker.catch_up(started, files.path, destination, WRITER_TIMEOUT_S, options)
    problems: list[str] = []
    for record in read_batches(run, problems):
        tracker.observe(record.batch, record.actions)
    tracker.follow(read_trial_runs(spec, files))
    final = load_final(files.path) or FinalRecord("interrupted")
    report = tracker.finish(final, TIMEOUT_S)
    if report.registered or not options:
        _update_outcomes(run, report, destination.uri)
    if final.registered and final.model:
        place = f" in {report.registry}" if report.registry else ""
        state = "registered" if report.registered else "not registered"
        message = f"The model is {state} as {final.registered}{place}. {report.message}"
        report = replace(report, complete=report.complete and report.registered, message=message)
    if not problems:
        return report
    left_out = f"Some metrics of run {files.run} were not sent to MLflow, because {'; '.join(problems)}."
    rest = f"The model is registered as {final.registered}." if report.registered else ""
    return replace(report, complete=False, message=f"{rest if report.complete else report.message} {left_out}".lstrip())


def _update_outcomes(run: RecordedRun, report: TrackingReport, uri: str) -> None:
    """Save the result of a registration that had failed, in the run's outcome and in its chain's."""
    if (outcome := load_outcome(run.files.path)) and outcome.unregistered:
        outcome = replace(outcome, tracking_uri=redact_credentials(uri))
        save_outcome(apply_report(outcome, report, None if run.spec.then else run.spec.section.registered_as))
    parent = run.files.state / run.started.parent
    if run.started.parent and parent.exists() and (chain := load_outcome(parent)) and chain.unregistered:
        stages = [stage for stage in map(load_outcome, list_stage_folders(parent)) if stage]
        save_outcome(apply_stage_registrations(chain, stages))

"""Content of a run's page: heading, actions, progress, workers and sites."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import pyarrow as pa
import pyarrow.compute as pc

from ripieno.orchestrator.client.response_types import SubmittedRun
from ripieno.orchestrator.client.run_status import FINISHED_STATUSES, Status
from ripieno.orchestrator.progress import Frame, WorkerStatus
from ripieno.orchestrator.progress.text_and_json_output import SAVING as LEAVING
from ripieno.orchestrator.progress.text_and_json_output import format_connected, format_rates
from ripieno.orchestrator.replay.federated_site_status import SiteStatus
from ripieno.orchestrator.replay.run_status import Run
from ripieno.orchestrator.text_formatting import (
    format_amount,
    format_duration,
    format_number,
    format_progress,
    format_seconds,
    rank_metric,
)
from ripieno.orchestrator.tracking.run_id_file import load_run_url, make_run_url
from ripieno.orchestrator.verbs.search.results.charts import format_settings
from ripieno.orchestrator.verbs.spec_summary import summarize_stored_spec


class RunAction(NamedTuple):
    """An action on a run. `what` describes it; `number` is the initial value of its numeric input, if any."""

    name: str
    label: str
    what: str
    number: int | None = None


class WorkerRow(NamedTuple):
    """A row in the table of workers. `state` is a color name."""

    name: str
    host: str
    now: str
    state: str
    trips: Sequence[str]
    late: str


class SiteRow(NamedTuple):
    """A row in the table of sites. `state` is a color name."""

    name: str
    now: str
    state: str
    answers: str


class BestTrial(NamedTuple):
    """A row in the table of best trials."""

    trial: int
    value: str
    epochs: str
    settings: str


def list_best_trials(table: pa.Table) -> Sequence[BestTrial]:
    """Return the five best trials of a trial table."""
    rows = table.filter(pc.field("rank") <= 5).sort_by("rank").to_pylist()
    return [
        BestTrial(
            row["trial"], format_number(row["value"]), format_amount(row["epochs"]), ", ".join(format_settings(row))
        )
        for row in rows
    ]


def build_heading(name: str, run: Run | None, queued: SubmittedRun | None, stages: Sequence[str]) -> Mapping[str, Any]:
    """Build the page heading. Until a run ends, the controller's status overrides that in its files.

    `stages` holds the names of a chain's started stages.
    """
    spec = queued.spec if queued is not None else run.spec if run is not None else {}
    if queued is not None and (run is None or queued.status not in FINISHED_STATUSES):
        status, why = str(queued.status), queued.why
    else:
        assert run is not None
        status, why = run.status, run.failure
    notices = [notice for notice in (why, *(run.problems if run is not None else ())) if notice]
    summary, outcome = summarize_stored_spec(spec), queued.outcome if queued is not None else None
    mlflow = load_run_url(run.folder) if run is not None else ""
    mlflow = mlflow or (make_run_url(outcome.tracking_uri, outcome.mlflow_run_id) if outcome is not None else "")
    return {"name": name, "status": status, "what": summary, "notices": notices, "stages": stages, "mlflow": mlflow}


def list_actions(run: SubmittedRun | None) -> Iterator[RunAction]:
    """Yield the actions that apply to the run now. Only submitted runs have any."""
    if run is None or run.status is Status.DONE:
        return
    if run.status in (Status.PAUSED, Status.FAILED, Status.CANCELLED):
        yield RunAction("resume", "Resume", "The run will resume when resources are free.")
    elif run.status is not Status.STOPPING:
        yield RunAction("pause", "Pause", "The run saves a snapshot and frees its resources until you resume it.")
    if run.status not in FINISHED_STATUSES:
        hint = (
            "The priority ranges from -1000 to 1000. A run with a higher priority starts sooner and can preempt others."
        )
        yield RunAction("priority", "Priority", hint, run.priority)
        yield RunAction("cancel", "Cancel", "The run saves a snapshot and ends. It can still be resumed.")


def build_progress(frame: Frame) -> Mapping[str, Any]:
    """Build the progress section. `done` is the completed fraction."""
    left = f", {format_duration(frame.left_s)} left" if frame.left_s is not None and not frame.is_saving else ""
    extent = f"{format_progress(frame.done, frame.total, frame.unit)} after {format_duration(frame.elapsed_s)}{left}"
    return {
        "done": min(frame.done / frame.total, 1.0),
        "progress": extent,
        "figures": _select_metrics(frame),
        "phase": _describe_phase(frame),
    }


def _select_metrics(frame: Frame) -> Mapping[str, str]:
    """Return the headline metrics."""
    shown = {name: frame.evaluations[name] for name in sorted(frame.evaluations, key=rank_metric)[:4]}
    named = {name.replace("_", " "): format_number(value) for name, value in (frame.smoothed_loss | shown).items()}
    if frame.wait_for is None:
        return named
    return (
        named
        | ({"quorum": f"{frame.wait_for} of {frame.present}"} if frame.present > 1 else {})
        | {"rounds": f"{frame.rounds:,}"}
    )


def _describe_phase(frame: Frame) -> str:
    """Describe the run's current phase and throughput."""
    if frame.waiting:
        return f"Waiting: {frame.waiting}"
    if frame.is_saving:
        return f"Finishing: {LEAVING}"
    if not frame.has_started:
        return f"Starting: {format_connected(frame)}." if frame.present else "Workers are starting."
    failed = [f"failed: {count} {cause}" for cause, count in sorted(frame.failures.items())]
    return " · ".join([*([frame.why] if frame.why else []), *format_rates(frame), *failed])


def build_worker_rows(lines: Sequence[WorkerStatus]) -> Sequence[WorkerRow]:
    return [_build_worker_row(line) for line in lines]


def _build_worker_row(line: WorkerStatus) -> WorkerRow:
    if line.gone_s is not None:
        now, state = f"lost for {format_duration(line.gone_s)}", "red"
    elif line.busy_s is None:
        now, state = "idle", "pale"
    else:
        now, state = f"busy for {format_duration(line.busy_s)}", "blue"
    round_trips = [format_seconds(trip_s) for trip_s in (line.p50_s, line.p90_s, line.p99_s) if trip_s is not None]
    return WorkerRow(
        line.worker, line.host, now, state, round_trips, f"{line.late:,} of {line.answered:,}" if line.late else ""
    )


def build_site_rows(statuses: Sequence[SiteStatus]) -> Sequence[SiteRow]:
    """Build a row for each connected, lost, missing or rejected site."""
    states = {"here": "blue", "has not come": "pale"}
    return [
        SiteRow(
            site.name,
            f"{site.status}: {site.why}" if site.why else site.status,
            states.get(site.status, "red"),
            f"{site.updates:,}" if site.updates else "",
        )
        for site in statuses
    ]

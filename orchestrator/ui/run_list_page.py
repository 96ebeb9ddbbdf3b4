"""Content of the overview page: running, waiting and finished runs."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from datetime import datetime
from typing import Any, NamedTuple

from ripieno.orchestrator.client.response_types import Cluster, Holder, SubmittedRun
from ripieno.orchestrator.client.run_status import FINISHED_STATUSES, Status
from ripieno.orchestrator.progress import Frame
from ripieno.orchestrator.progress.text_and_json_output import STARTING
from ripieno.orchestrator.replay.run_status import Run
from ripieno.orchestrator.text_formatting import format_duration, format_headline, format_progress, format_task
from ripieno.orchestrator.ui.run_data_cache import Queue

ACTIVE_STATUSES = (Status.RUNNING, Status.STOPPING)


class RunningRow(NamedTuple):
    """A row for a running run. `done` is the completed fraction, or None if unknown."""

    run: str
    status: str
    task: str
    done: float | None
    progress: str
    figures: str
    workers: str
    user: str
    elapsed: str


class WaitingRow(NamedTuple):
    run: str
    status: str
    task: str
    user: str
    priority: int
    elapsed: str
    why: str


class FinishedRow(NamedTuple):
    run: str
    status: str
    task: str
    result: str
    elapsed: str
    started: str


def build_overview(
    queue: Queue, runs: Sequence[Run], frames: Mapping[str, Frame], cluster: Cluster | None, now_s: float, limit: int
) -> Mapping[str, Any]:
    """Return the content of each section.

    Args:
        runs: Runs in the state folder, newest first.
        frames: Progress of some of the running runs.
        limit: Maximum number of finished runs to show.
    """
    queued = {run.run: run for run in queue.runs if run.status not in FINISHED_STATUSES}
    local = [run for run in runs if run.name not in queued]
    submitted = [
        _build_submitted_row(run, frames.get(run.run), now_s)
        for run in queued.values()
        if run.status in ACTIVE_STATUSES
    ]
    submitted += [_build_local_row(run, frames.get(run.name), now_s) for run in local if run.status == "running"]
    finished = [
        *(_build_remote_finished_row(run) for run in queue.runs if run.status in FINISHED_STATUSES),
        *_build_finished_rows(local),
    ]
    return {
        "problem": queue.problem,
        "going": submitted,
        "waiting": [_build_waiting_row(run, now_s) for run in queued.values() if run.status not in ACTIVE_STATUSES],
        "machines": None if cluster is None else (list(list_pool_usage(cluster)), cluster.dashboard),
        "over": (finished[:limit], len(finished)),
    }


def get_task_name(spec: Mapping[str, Any]) -> str:
    return format_task(spec).rpartition(":")[2]


def _build_submitted_row(run: SubmittedRun, frame: Frame | None, now_s: float) -> RunningRow:
    started = run.done or run.workers
    progress = format_progress(run.done, run.total, run.unit) if started else STARTING
    done = min(1.0, run.done / run.total) if run.total else None
    task, workers = run.task.rpartition(":")[2], str(run.workers or "")
    metrics = run.why or _format_headline(frame)
    return RunningRow(
        run.run, run.status, task, done, progress, metrics, workers, run.user, _format_age(run.since_s, now_s)
    )


def _build_local_row(run: Run, frame: Frame | None, now_s: float) -> RunningRow:
    age, task = _format_age(run.started_s, now_s), get_task_name(run.spec)
    if frame is None:
        return RunningRow(run.name, run.status, task, None, "", "", "", "", age)
    progress, done = format_progress(frame.done, frame.total, frame.unit), min(1.0, frame.done / frame.total)
    return RunningRow(
        run.name, run.status, task, done, progress, _format_headline(frame), str(frame.present or ""), "", age
    )


def _format_headline(frame: Frame | None) -> str:
    """Return the reason why the run is stalled, or else its main metric."""
    if frame is None or frame.waiting:
        return frame.waiting if frame else ""
    return format_headline(frame.evaluations or frame.smoothed_loss)


def _build_waiting_row(run: SubmittedRun, now_s: float) -> WaitingRow:
    task, why = run.task.rpartition(":")[2], run.why or ("" if run.status is Status.PAUSED else "just submitted")
    return WaitingRow(run.run, run.status, task, run.user, run.priority, _format_age(run.since_s, now_s), why)


def _build_finished_rows(runs: Sequence[Run]) -> Iterator[FinishedRow]:
    for run in runs:
        if run.status != "running":
            duration = format_duration(run.outcome.elapsed_s) if run.outcome else ""
            result = run.failure or format_headline(run.metrics) or "".join(run.problems[:1])
            yield FinishedRow(
                run.name, run.status, get_task_name(run.spec), result, duration, _format_date(run.started_s)
            )


def _build_remote_finished_row(run: SubmittedRun) -> FinishedRow:
    duration = format_duration(run.outcome.elapsed_s) if run.outcome else ""
    result = run.why or (format_headline(run.outcome.metrics) if run.outcome else "")
    return FinishedRow(
        run.run, run.status, run.task.rpartition(":")[2], result, duration, _format_date(run.submitted_s)
    )


def _format_age(since_s: float, now_s: float) -> str:
    """Format the time since `since_s` in whole seconds."""
    return format_duration(max(60.0, now_s - since_s)) if now_s - since_s >= 60 else f"{max(0, int(now_s - since_s))} s"


def _format_date(time_s: float) -> str:
    return f"{datetime.fromtimestamp(time_s):%b %d %H:%M}"


class AllocationRow(NamedTuple):
    """A run's allocation. `speedup` is what more resources would gain; `hosts` lists its known hosts."""

    run: str
    size: int
    speedup: str
    hosts: str


class PoolUsage(NamedTuple):
    """A resource pool. `name` is CPU or GPU, followed by any qualifiers."""

    name: str
    size: int
    used: int
    holders: tuple[AllocationRow, ...]


def list_pool_usage(cluster: Cluster) -> Iterator[PoolUsage]:
    """Yield the cluster's non-empty resource pools."""
    for name, size in cluster.parts.items():
        holders = tuple(_build_allocation_row(holder) for holder in cluster.holders if holder.part == name)
        if size or holders:
            yield PoolUsage(name, size, sum(holder.size for holder in holders), holders)


def _build_allocation_row(holder: Holder) -> AllocationRow:
    speedup = f"{holder.more:.1f} times as fast" if holder.more else ""
    hosts = ", ".join(f"{host} ({workers})" for host, workers in sorted(holder.hosts.items()))
    return AllocationRow(holder.run, holder.size, speedup, hosts)

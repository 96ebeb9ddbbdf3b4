"""The status of runs, read from their files without locking, and ranked or filtered lists of them."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from ripieno.orchestrator.engine.journal.engine_presence import find_engine
from ripieno.orchestrator.engine.journal.lock import LockHolder
from ripieno.orchestrator.engine.journal.reader import JournalReader
from ripieno.orchestrator.engine.spaces.trial_score import to_score
from ripieno.orchestrator.engine.storage.run_folder import RunFolder
from ripieno.orchestrator.engine.storage.run_lookup import get_start_time_s, list_run_folders
from ripieno.orchestrator.engine.storage.safe_file_writes import private_files, read_file, write_durably
from ripieno.orchestrator.engine.storage.uris import redact_credentials, redact_spec
from ripieno.orchestrator.errors import JournalDamaged
from ripieno.orchestrator.records.metric_direction import Direction, find_direction
from ripieno.orchestrator.records.summary.model_hash_verification import are_models_unchanged, read_end_record
from ripieno.orchestrator.records.summary.run_outcome_file import load_outcome_at
from ripieno.orchestrator.records.summary.run_outcome_types import Outcome

QUEUE_STATUSES = ("paused", "cancelled", "failed")
"""Statuses that a controller records in a run's folder, because the engine does not know why it was stopped."""


@dataclass(frozen=True, slots=True)
class Run:
    """A stored run and its status.

    Attributes:
        folder: The run folder.
        spec: The recorded spec, without passwords.
        started_s: Start time in seconds since the epoch.
        status: "running", "done", "failed", "interrupted", "stopped" (the engine was killed) or "damaged". A submitted
            run can also be "paused" or "cancelled".
        outcome: The final outcome, or None if there is none yet.
        problems: One sentence per missing or modified file.
        engine: The process ID and host of the engine, if it is running on this machine.
        failure: The reason why the run failed.
    """

    folder: Path
    spec: Mapping[str, Any]
    started_s: float
    status: str
    outcome: Outcome | None
    problems: tuple[str, ...] = ()
    engine: LockHolder | None = None
    failure: str = ""

    @property
    def name(self) -> str:
        """The run ID."""
        return self.folder.name

    @property
    def verb(self) -> str:
        """The verb (of the first stage, for a chain), or "" if the journal's first record is damaged."""
        from ripieno.orchestrator.spec import SECTIONS  # deferred: imports pydantic, which listing does not need

        return next((verb for verb in SECTIONS if self.spec.get(verb) is not None), "")

    @property
    def metrics(self) -> Mapping[str, float]:
        """The final model's metrics; empty until the run has ended."""
        return self.outcome.metrics if self.outcome else {}


def read_status(folder: Path, *, verify_models: bool = True) -> Run:
    """Read a run's status. Verifying its model files takes 0.5 s per GB. Raises JournalDamaged."""
    files = RunFolder(folder)
    ended, engine = read_end_record(files), find_engine(files)
    outcome = load_outcome_at(folder, ended)
    started = JournalReader(files.journal, files.run).started()
    result = outcome.outcome if outcome else ended.outcome if ended else "stopped"
    problems = []
    if ended is not None and outcome is None and engine is None:  # a live engine is about to write the outcome
        problems.append(f"{files.outcome.name} is missing or was modified after the run")
    if verify_models and ended is not None and not are_models_unchanged(files, ended):
        problems.append("the model file is missing or was modified after the run")
    spec: Any = redact_spec(started.spec) if started else {}
    status, failure = "running" if engine else result, redact_credentials(ended.reason) if ended else ""
    if status not in ("running", "done"):
        submitted = RunFolder(files.state / started.parent) if started and started.parent else files
        recorded, why = _read_queue_status(submitted)
        status, failure = recorded or status, failure or why
    return Run(folder, spec, get_start_time_s(folder), status, outcome, tuple(problems), engine, failure)


def record_queue_status(folder: Path, status: str, why: str) -> None:
    """Record a controller's new status of a run in its folder, if it has one that can be written."""
    file = RunFolder(folder).queue_status
    with suppress(OSError, ValueError), private_files():
        if status not in QUEUE_STATUSES:
            file.unlink()
        elif folder.is_dir():
            write_durably(file, [f"{status}\n{why}".encode()])


def _read_queue_status(files: RunFolder) -> tuple[str, str]:
    """Return the recorded status and reason, or two "" if there is none or an engine has started since."""
    with suppress(OSError):
        if (
            not files.queue_status.is_symlink()
            and files.queue_status.stat().st_mtime >= (files.journal / "lock").stat().st_mtime
        ):
            status, _, why = read_file(files.queue_status).decode(errors="replace").partition("\n")
            if status in QUEUE_STATUSES:
                return status, why
    return "", ""


def read_status_or_damage(folder: Path, *, verify_models: bool = False) -> Run:
    """Read a run's status like `read_status`, but report damage as a status instead of raising."""
    try:
        return read_status(folder, verify_models=verify_models)
    except JournalDamaged as damaged:
        spec: Any = {}
        with suppress(JournalDamaged):
            if started := JournalReader(RunFolder(folder).journal, folder.name).started():
                spec = redact_spec(started.spec)
        return Run(folder, spec, get_start_time_s(folder), "damaged", None, (str(damaged),))


def list_all_runs(state: Path) -> list[Run]:
    """Return the runs of a state folder, newest first, including damaged ones. A missing folder has none.

    Cost: 1 ms per run.
    """
    return [read_status_or_damage(folder) for folder in list_run_folders(state)]


def rank_runs(runs: Iterable[Run], metric: str) -> list[Run]:
    """Return the runs that have a metric, best first, or highest first if its direction is unknown."""
    found = [(run.metrics[name], run) for run in runs if (name := find_metric_name(run, metric))]
    mode = find_ranking_direction([run for _, run in found], metric).mode or "max"
    return [run for _, run in sorted(found, key=lambda pair: -to_score(pair[0], mode))]


def find_ranking_direction(runs: Iterable[Run], metric: str) -> Direction:
    """Return a metric's direction according to the runs that have it."""
    return find_direction(metric, (run.spec for run in runs if find_metric_name(run, metric)))


def find_metric_name(run: Run, metric: str) -> str:
    """Return the run's name for a metric, or "". `accuracy` means the test metric, or else the validation metric."""
    return next((name for name in (f"test_{metric}", f"validation_{metric}", metric) if name in run.metrics), "")


def filter_runs(runs: Iterable[Run], conditions: Mapping[str, object]) -> list[Run]:
    """Return the runs that match every condition. Keys are dotted spec keys, `status` or `name`."""
    return [run for run in runs if all(_get_value(run, key) == value for key, value in conditions.items())]


def _get_value(run: Run, key: str) -> object:
    return getattr(run, key) if key in ("status", "name") else get_spec_value(run.spec, key)


def get_spec_value(spec: Mapping[str, Any], key: str) -> object:
    """Look up a dotted key, or return None if it is missing."""
    value: Any = spec
    for part in key.split("."):
        value = value.get(part) if isinstance(value, Mapping) else None
    return value

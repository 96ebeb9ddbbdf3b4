"""Deletion of a controller's runs, on request and by the retention policy."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from contextlib import suppress
from pathlib import Path

import structlog

from ripieno.orchestrator.client.credentials_file import FILE
from ripieno.orchestrator.client.run_status import FINISHED_STATUSES
from ripieno.orchestrator.controller.admin_settings import TeamPolicy, load_setting
from ripieno.orchestrator.controller.auth import UserStore
from ripieno.orchestrator.controller.engine_processes import (
    get_log_path,
    get_refusal_path,
    get_spec_path,
    get_start_report_path,
)
from ripieno.orchestrator.controller.run_queue import Entry, Queue
from ripieno.orchestrator.controller.run_submission import get_private_directory, get_submission_path
from ripieno.orchestrator.controller.uploaded_code_store import NAME, PACKAGES, Packages
from ripieno.orchestrator.errors import RipienoError
from ripieno.orchestrator.replay.stored_run_reader import read_run
from ripieno.orchestrator.run_deletion import KnownRun, RunGraph, empty_trash, find_obstacles, move_to_trash
from ripieno.orchestrator.storage.private_working_directory import UNPACKED, PrivateDirectory
from ripieno.orchestrator.storage.run_lookup import list_run_folders

DAY_S = 24 * 3600.0
SWEEP_S = 3600.0
_log = structlog.get_logger()


def delete_runs(queue: Queue, names: Collection[str], *, check_registry: bool = True) -> Mapping[str, str]:
    """Delete runs with their folders, outputs, logs and unshared code. Return why each of the others was kept."""

    def load_graph() -> RunGraph:
        submitted = {
            entry.run: KnownRun(entry.spec, entry.status not in FINISHED_STATUSES, Path(entry.cwd))
            for entry in queue.list_all()
        }
        return RunGraph(queue.state, submitted)

    graph, kept = find_obstacles(load_graph, names, check_registry=check_registry)
    packages = set[Path]()
    for name in (name for name in names if name not in kept):
        entry = queue.find(name)
        with queue.remove_on_success(name) as removed:
            if entry is not None and not removed:
                kept[name] = "it was resumed"
                continue
            move_to_trash(graph, name)
            if entry is not None:
                _remove_controller_files(queue, entry)
                packages.add(Path(entry.cwd))
    _remove_unused_packages(queue, [folder.stem for folder in packages if folder.parent == queue.folder / PACKAGES])
    empty_trash(queue.state)
    return kept


def _remove_unused_packages(queue: Queue, names: Collection[str]) -> None:
    """Remove those of the packages that hold the current code of no run, in the queue or only in the state folder."""
    if not names:
        return
    folders = {entry.run: entry.cwd for entry in queue.list_all()}
    if not (unused := set(filter(NAME.fullmatch, names)).difference(*map(_list_package_names, folders.values()))):
        return
    for folder in list_run_folders(queue.state):
        if folder.name not in folders:
            with suppress(RipienoError, OSError):
                cwd = read_run(folder).started.folder
                private = PrivateDirectory.find(cwd)
                unused -= _list_package_names(private.upload if private else cwd)
    for name in unused:
        Packages(queue.folder / PACKAGES).remove(name)


def _list_package_names(folder: Path | str) -> set[str]:
    """Return the names that a package would have if the folder were inside it."""
    return {part.removesuffix(UNPACKED) for part in Path(folder).parts}


def _remove_controller_files(queue: Queue, entry: Entry) -> None:
    get_private_directory(queue.folder, entry.run).remove()
    getters = (get_log_path, get_spec_path, get_refusal_path, get_start_report_path, get_submission_path)
    legacy_spec = queue.folder / f"{entry.run}.json"
    for file in {legacy_spec, *(get(queue.folder, entry.run) for get in getters)} - {queue.folder / FILE}:
        file.unlink(missing_ok=True)


class PackageSweep:
    """Hourly removal of packages that no run uses and that are a day old: superseded, refused or incomplete ones."""

    def __init__(self, queue: Queue) -> None:
        self._queue, self._due_s = queue, 0.0

    def enforce(self, now_s: float) -> None:
        if now_s >= self._due_s:
            self._due_s = now_s + SWEEP_S
            _remove_unused_packages(self._queue, Packages(self._queue.folder / PACKAGES).list_unchanged(now_s - DAY_S))


class Retention:
    """Deletes submitted runs that ended more than `retention_days` ago: hourly, and when that setting changes."""

    def __init__(self, queue: Queue) -> None:
        self._queue, self._due_s = queue, 0.0
        self._days: float | None = None

    def enforce(self, now_s: float) -> None:
        days = load_setting(self._queue, TeamPolicy).retention_days
        if days is None or (days == self._days and now_s < self._due_s):
            return
        self._days, self._due_s = days, now_s + min(SWEEP_S, days * DAY_S)
        expired = [
            entry.run
            for entry in self._queue.list_all()
            if entry.status in FINISHED_STATUSES and not entry.damage and now_s - entry.since_s > days * DAY_S
        ]
        kept = delete_runs(self._queue, expired) if expired else {}
        for run in expired:
            if run not in kept:
                UserStore(self._queue).audit_action("(retention)", "delete", run)
        if expired:
            _log.info("retention", deleted=len(expired) - len(kept), kept=dict([*kept.items()][:5]))

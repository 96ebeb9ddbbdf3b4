"""The `logs` command, for local and submitted runs."""

from __future__ import annotations

import sys
import time
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Annotated

import typer

from ripieno.orchestrator.cli.shared_options import RUNS, RunName, State

POLL_S = 0.25


def logs(
    run: RunName,
    follow: Annotated[bool, typer.Option("--follow", "-f", help="Keep printing until the run ends.")] = False,
    state: State = RUNS,
) -> None:
    """Print what a run's workers printed and, for a submitted run, its progress."""
    if log := _find_engine_log(run, state):
        from ripieno.orchestrator.cli.watch_command import write_log

        with log.open("rb") as lines:
            for line in lines:
                write_log(line)
        return
    if (folder := _find_local_run(run, state)) is not None:
        _print_local_output(folder, follow=follow)
        return
    from ripieno.orchestrator.cli.watch_command import print_log, watch_runs
    from ripieno.orchestrator.runs.client.controller_client import Client

    if follow:
        watch_runs(Client(state), [run], state, live=False)
    print_log(partial(Client(state).read, run))


def _find_engine_log(run: str, state: Path) -> Path | None:
    """Return the log of a run whose temporary controller has ended, unless the run has continued without one."""
    from ripieno.orchestrator.engine.storage.run_folder import RunFolder
    from ripieno.orchestrator.engine.storage.run_lookup import NoSuchRun, find_run
    from ripieno.orchestrator.runs.client.credentials_file import FOLDER, get_local_access_file, is_remote

    if is_remote(state) or get_local_access_file(state).exists():
        return None
    with suppress(NoSuchRun):  # a run that was rejected at its start has no folder
        run = find_run(state, run).name
    log = state / FOLDER / f"{run}.log"
    if not log.is_file():
        return None
    segments = RunFolder(state / run).journal.glob("segment-*")
    return None if any(segment.stat().st_mtime > log.stat().st_mtime for segment in segments) else log


def _find_local_run(run: str, state: Path) -> Path | None:
    """Return the run's folder, or None if a controller is to be asked. Raises NoSuchRun if there is neither."""
    from ripieno.orchestrator.cli.queue_commands import find_submitted
    from ripieno.orchestrator.engine.storage.run_lookup import NoSuchRun, find_run_anywhere
    from ripieno.orchestrator.runs.client.credentials_file import find_access_file, get_local_access_file

    access = find_access_file(state)
    try:
        folder = find_run_anywhere(run, state)
    except NoSuchRun:
        if access.exists() or access != get_local_access_file(state):
            return None
        raise
    return folder if find_submitted(run, state) is None else None


def _print_local_output(folder: Path, *, follow: bool) -> None:
    """Print the output files of a run, or of each stage of a chain."""
    from ripieno.orchestrator.engine.journal.engine_presence import find_engine
    from ripieno.orchestrator.engine.storage.run_folder import RunFolder
    from ripieno.orchestrator.engine.storage.stdout_log_files import OutputReader
    from ripieno.orchestrator.records.stored_run_reader import list_stage_folders

    readers: dict[Path, OutputReader] = {}
    is_empty = is_running = True
    while is_running:
        is_running = follow and find_engine(RunFolder(folder)) is not None  # check first, or miss the last lines
        for stage in list_stage_folders(folder):
            reader = readers.setdefault(stage, OutputReader(stage))
            while data := reader.read():
                sys.stdout.buffer.write(data)
                is_empty = False
        sys.stdout.flush()
        time.sleep(POLL_S if is_running else 0.0)
    if is_empty:
        print(f"the workers of {folder.name} have printed nothing", file=sys.stderr)

"""Forwarding of commands about stored runs to the controller in RIPIENO_ACCESS, which has the runs' files."""

from __future__ import annotations

import sys
from collections.abc import Sequence
from pathlib import Path

import typer

from ripieno.orchestrator.engine.storage.run_lookup import LAST, NoSuchRun, find_run_anywhere, list_run_folders
from ripieno.orchestrator.runs.client.credentials_file import AccessFileInvalid, ControllerUnreachable, is_remote


def forward_if_remote(
    command: str,
    runs: Sequence[str],
    state: Path,
    target: Path | None = None,
    options: Sequence[str] = (),
    **flags: bool,
) -> None:
    """Run a command on the controller and exit, or return if it concerns this machine's runs.

    Args:
        target: The file or folder that the command writes.
        options: Its options as words, such as "--trials=100".
        flags: The command's options without a value, by name.
    """
    if not should_ask_controller(runs, state):
        return
    from ripieno.orchestrator.runs.client.errors import NotSubmitted

    switches = [f"--{name}" for name, is_set in flags.items() if is_set]
    try:
        code = forward(command, runs, [*options, *switches], state, target)
    except (NotSubmitted, ControllerUnreachable) as error:
        if may_use_local_runs(error, runs, state):
            return
        raise
    raise typer.Exit(code)


def forward(command: str, runs: Sequence[str], options: Sequence[str], state: Path, target: Path | None = None) -> int:
    """Run a command on the controller, print its output, and return its exit code."""
    from ripieno.orchestrator.runs.client.controller_client import Client

    return Client(state).execute(command, runs, options, target, _print_output)


def should_ask_controller(runs: Sequence[str], state: Path) -> bool:
    """Return whether to ask a remote controller about these runs first.

    Bundles, the full names of runs in the state folder, and `last` where that has runs mean this machine.
    """
    if not is_remote(state):
        return False
    names = [folder.name for folder in list_run_folders(state)]
    return not all(run in names or (run == LAST and names) or run.endswith(".tar.gz") for run in runs)


def may_use_local_runs(error: Exception, runs: Sequence[str], state: Path) -> bool:
    """Return whether the names match runs on this machine, after the controller had none or was unreachable."""
    try:
        for run in runs:
            find_run_anywhere(run, state)
    except NoSuchRun:
        return False
    return not isinstance(error, AccessFileInvalid)


def _print_output(stdout: bytes, stderr: bytes) -> None:
    for stream, data in ((sys.stdout, stdout), (sys.stderr, stderr)):
        stream.buffer.write(data)
        stream.flush()

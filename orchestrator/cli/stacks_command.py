"""The `stacks` command, for local and submitted runs."""

from __future__ import annotations

import sys
import time

from ripieno.orchestrator.cli.remote_commands import forward_if_remote
from ripieno.orchestrator.cli.shared_options import RUNS, RunName, State
from ripieno.orchestrator.engine.storage.run_folder import RunFolder
from ripieno.orchestrator.errors import BadInput, RipienoError

POLL_S = 0.1
ANSWER_S = 90.0
"""Time for the engine to answer. NFS may hide a new file from another host for 60 s."""


def stacks(run: RunName, state: State = RUNS) -> None:
    """Print the Python stack of each rank of a running command, or else the last saved stacks."""
    forward_if_remote("stacks", [run], state)
    from ripieno.orchestrator.engine.journal.engine_presence import has_engine
    from ripieno.orchestrator.engine.storage.run_lookup import find_run_anywhere
    from ripieno.orchestrator.engine.worker_pools.stack_reports import list_reports
    from ripieno.orchestrator.records.run_status import read_status

    files = RunFolder(find_run_anywhere(run, state))
    if not read_status(files.path, verify_models=False).spec.get("command"):
        raise BadInput(f"{files.run} is not a run of a command, so it has no stacks; see `ripieno logs {files.run}`")
    earlier = list_reports(files)
    if has_engine(files):
        _request_stacks(files)
    reports = list_reports(files)
    if not reports:
        raise RipienoError(f"the command of {files.run} is not running, and no stacks were saved earlier")
    if reports == earlier:
        print(f"the command of {files.run} is not running; these are its last saved stacks", file=sys.stderr)
    print(reports[-1].read_text(encoding="utf-8"), end="")


def _request_stacks(files: RunFolder) -> None:
    """Wait until the engine has handled the request, or has exited. Raises RipienoError after `ANSWER_S`."""
    from ripieno.orchestrator.engine.journal.engine_presence import has_engine

    deadline_s = time.monotonic() + ANSWER_S
    files.stacks_request.touch()
    try:
        while files.stacks_request.exists() and has_engine(files):
            if time.monotonic() >= deadline_s:
                raise RipienoError(
                    f"{files.run} did not answer within {ANSWER_S:g} s. It may still be waiting for nodes; see "
                    f"`ripieno show {files.run}`"
                )
            time.sleep(POLL_S)
    finally:
        files.stacks_request.unlink(missing_ok=True)

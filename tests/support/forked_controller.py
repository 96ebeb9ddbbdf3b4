"""`ripieno controller` with engines forked from the tests' fork server, as an entry point for `Command`."""

import json
import time
from contextlib import nullcontext
from pathlib import Path

from ripieno.orchestrator.cli import forkserver_entry_point
from ripieno.orchestrator.controller import engine_processes
from ripieno.orchestrator.controller.leader_clock import LeaderClock
from tests.support.fork_server import get_fork_server

CLOCK_FILE = "clock.lead"
"""If it exists at the start, the seconds that have passed for the scheduler in addition to the real ones."""


def read_moved_clock(_):
    Path("clock.read").touch()
    return time.time() + float(Path(CLOCK_FILE).read_text())


def main(options):
    if Path(CLOCK_FILE).exists():
        LeaderClock.read = read_moved_clock
    engine_processes.start_warm_fork_server = lambda: nullcontext(get_fork_server())
    forkserver_entry_point.command(json.dumps(["controller", *json.loads(options)]))

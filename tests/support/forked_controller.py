"""`ripieno controller` with engines forked from the tests' fork server, as an entry point for `Command`."""

import json
from contextlib import nullcontext

from ripieno.orchestrator.cli import forkserver_entry_point
from ripieno.orchestrator.controller import engine_processes
from tests.support.fork_server import get_fork_server


def main(options):
    engine_processes.start_warm_fork_server = lambda: nullcontext(get_fork_server())
    forkserver_entry_point.command(json.dumps(["controller", *json.loads(options)]))

"""A controller for the tests of preemption, as an entry point for `Command`."""

from contextlib import nullcontext

from ripieno.orchestrator.cli import forkserver_entry_point
from ripieno.orchestrator.controller import engine_processes
from tests.support.fork_server import get_fork_server


def serve(words):
    """Run `ripieno` with this JSON list of arguments. With --local, engines come from the tests' fork server."""
    if "--local" in words:
        engine_processes.start_warm_fork_server = lambda: nullcontext(get_fork_server())
    forkserver_entry_point.command(words)

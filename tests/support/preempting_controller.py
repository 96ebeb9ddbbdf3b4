"""A controller that preempts at once, instead of granting every run its first minute."""

from contextlib import nullcontext

from ripieno.orchestrator.cli import forkserver_entry_point
from ripieno.orchestrator.controller import engine_processes, scheduling_policy_inputs
from tests.support.fork_server import get_fork_server


def serve(words):
    """Run `ripieno` with this JSON list of arguments. With --local, engines come from the tests' fork server."""
    scheduling_policy_inputs.HOLD_S = 0.0
    if "--local" in words:
        engine_processes.start_warm_fork_server = lambda: nullcontext(get_fork_server())
    forkserver_entry_point.command(words)

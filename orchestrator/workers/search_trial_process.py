"""`python -m …objective_process ADDRESS`: the child of a worker in which an objective function runs."""

import socket
import sys
from multiprocessing.connection import Connection

from ripieno.orchestrator.search_objectives.objective_function_runner import serve
from ripieno.orchestrator.search_objectives.trial_forking import finish_fork
from ripieno.orchestrator.workers.output_capture import attach_to_run


def main() -> None:
    attach_to_run()
    with socket.socket(socket.AF_UNIX) as channel:
        channel.connect(f"\0{sys.argv.pop(1)}")
        serve(Connection(channel.detach()))


def run_in_fork() -> None:
    """Act as `main` in a fork of the worker's fork server."""
    try:
        main()
    finally:
        finish_fork()


if __name__ == "__main__":
    main()

"""The command line, `ripieno` or `python -m ripieno`, and the project templates of `ripieno new`.

Start at `app.py`, which lists the commands; `foreground_run.py` is `ripieno run`. It has no part of `trainers/` or
`cluster/`.
"""

import atexit
import faulthandler
import os
import signal
import sys
from collections.abc import Callable
from functools import cache

from typer.main import get_command

from ripieno.cluster.gpu_visibility import hide_gpus_from_engine
from ripieno.orchestrator.cli.app import app
from ripieno.orchestrator.cli.interrupt_handling import end_command
from ripieno.orchestrator.cli.os_error_handling import wrap_standard_streams
from ripieno.orchestrator.runtime.environment.secrets import load_secrets_file
from ripieno.orchestrator.runtime.workers.python_hash_seed import init_command

__all__ = ["app", "main"]


def main() -> None:
    """Run the command given in `sys.argv`, then exit the process."""
    init_command()  # for callers that bypass `ripieno.__main__`
    load_secrets_file()
    hide_gpus_from_engine()
    wrap_standard_streams()
    faulthandler.enable()  # print the Python stack if native code crashes
    if signal.getsignal(signal.SIGINT) is signal.default_int_handler:
        signal.signal(signal.SIGINT, end_command)
    try:
        build_command()(prog_name="ripieno")
    except SystemExit as ended:
        _exit_now(ended.code if isinstance(ended.code, int) else 0)


@cache
def build_command() -> Callable[..., object]:
    """Build the parser of all commands. The controller's fork server does so once for all engines."""
    return get_command(app)


def _exit_now(status: int) -> None:
    """Run exit handlers and exit, without waiting for threads that user code left running."""
    atexit._run_exitfuncs()
    sys.stdout.flush()
    sys.stderr.flush()
    os._exit(status)

"""Entry point for running a command in a process created by the fork server."""

from __future__ import annotations

import json
import random
import sys

from ripieno.cluster.log_streaming import redact_own_output
from ripieno.orchestrator.cli import main
from ripieno.orchestrator.runtime.workers.python_hash_seed import init_command


def command(words: str) -> None:
    """Run the command whose arguments are the JSON list `words`."""
    sys.argv = ["ripieno", *json.loads(words)]
    # in case the process re-executes itself
    sys.orig_argv = [sys.executable, "-P", "-m", "ripieno", *sys.argv[1:]]
    random.seed()  # otherwise all forked processes would probe free ports in the same order
    redact_own_output()
    init_command()
    main()

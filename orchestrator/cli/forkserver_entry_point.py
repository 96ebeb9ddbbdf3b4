"""Entry point for running a command in a process created by the fork server."""

from __future__ import annotations

import json
import os
import random
import sys
from pathlib import Path

import msgspec

from ripieno._shared.code_importer import follow_import_path
from ripieno.cluster.forkserver.client import ForkServer, ForkServerUnavailable
from ripieno.cluster.launchers.confined_start import Start, confine_this_process
from ripieno.cluster.log_streaming import redact_own_output
from ripieno.cluster.node_memory.process_tags import TAG_VARIABLE
from ripieno.orchestrator.cli import main
from ripieno.orchestrator.runtime.workers.controller_fork_server import NAME_VARIABLE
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


def confined_command(argument: str) -> None:
    """Confine this process, and then run a command. The standard input has the variables of its launcher service."""
    words, start, cluster = msgspec.json.decode(argument, type=tuple[list[str], Start, str])
    shared = ForkServer.get_inherited()
    tag = os.environ[TAG_VARIABLE]
    try:
        held = confine_this_process(start, cluster, lambda: json.loads(os.pread(0, os.fstat(0).st_size, 0)), shared)
    except (OSError, ForkServerUnavailable) as error:
        sys.exit(f"error: the run cannot be confined: {error}")
    with Path(os.devnull).open() as devnull:
        os.dup2(devnull.fileno(), 0)
    follow_import_path()
    own = ForkServer.get_inherited()
    assert own is not None
    assert held is not None
    os.environ.update({NAME_VARIABLE: own.name, TAG_VARIABLE: tag})
    with held:
        command(json.dumps(words))

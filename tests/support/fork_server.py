"""The fork server of the tests: one process per session with all slow imports done."""

from __future__ import annotations

import os
import secrets
import socket
from functools import cache

from ripieno.cluster.forkserver import ForkServer
from ripieno.orchestrator.controller.engine_processes import MODULES
from ripieno.orchestrator.runtime.workers.python_hash_seed import HASH_SEED

RUN = "RIPIENO_TEST_RUN"
"""Environment variable: the ID of the test session that a process belongs to."""

_held: list[socket.socket] = []


def describe_fork_server() -> ForkServer:
    run = os.environ.setdefault(RUN, os.environ.get("PYTEST_XDIST_TESTRUNUID", secrets.token_hex(8)))
    return ForkServer(
        f"tests-{run}", [*MODULES, "tests.support.fork_server_preloads"], {HASH_SEED: "0", "OMP_NUM_THREADS": "1"}
    )


@cache
def get_fork_server() -> ForkServer:
    """Return the running fork server. It lives as long as any process that called this."""
    fork_server = describe_fork_server()
    _held.append(fork_server.acquire())
    return fork_server

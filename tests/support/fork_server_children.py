"""Children for the tests of the fork server. Each one imports this module, so it imports little itself."""

import os
import subprocess
import sys
import time
from pathlib import Path

import psutil

from ripieno.cluster.forkserver import ForkServer

WARM = "ripieno.trainers.errors"
"""A module for the fork server to preload."""

_MARKS: list[str] = []


def describe(argument: str) -> None:
    """Print the process's state."""
    given = (argument, os.environ["FOR_ONE"], os.environ.get("FOR_ANOTHER"), Path.cwd().name, "imported" in sys.path)
    print(
        *given,
        os.getpriority(os.PRIO_PROCESS, 0),
        WARM in sys.modules,
        psutil.Process(os.getppid()).num_threads(),  # or a forked child could hang
        psutil.Process().name(),
        os.getsid(0) == os.getpid(),
        os.umask(0o077),
    )


def fail(argument: str) -> None:
    raise ValueError(argument)


def leave(argument: str) -> None:
    sys.exit(int(argument))


def stay(argument: str) -> None:
    """Start a child process and keep running."""
    subprocess.Popen(["sleep", "60"])
    Path(argument).touch()
    time.sleep(60)


def start_from_here(folder: str) -> None:
    """Start a server from this process, and let it fork `describe_inheritance`."""
    server = ForkServer.new([WARM], {"FOR_ALL": "1"})
    with Path(folder, "private").open("w"):
        _MARKS.append("before")
        with server.start_from_this_process([WARM], lambda: _MARKS.append("reset")):
            assert (WARM in sys.modules, "FOR_ALL" in os.environ, _MARKS) == (True, False, ["before"])
            server.fork(f"{__name__}:describe_inheritance", server.name, path=sys.path).wait(30)


def describe_inheritance(name: str) -> None:
    server = psutil.Process(os.getppid())
    assert (_MARKS, WARM in sys.modules) == (["before", "reset"], True)
    assert (server.cmdline()[:2], server.cwd(), server.open_files()) == (["forkserver", name], "/", [])
    print("checked")

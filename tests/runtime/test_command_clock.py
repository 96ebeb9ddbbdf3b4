"""The time that a command's user has waited."""

from __future__ import annotations

import subprocess
import sys

PROGRAM = """
import os, time
from ripieno.orchestrator.runtime.workers import command_clock
from ripieno.orchestrator.runtime.workers.python_hash_seed import init_command, restart_command

is_restarted = "RESTARTED" in os.environ
time.monotonic = lambda: 156.0 if is_restarted else 100.0
assert command_clock.take_waited_s() is None
init_command()
if not is_restarted:
    os.environ["RESTARTED"] = "1"
    restart_command()
init_command()
print(command_clock.take_waited_s(), command_clock.take_waited_s(), command_clock.STARTED in os.environ)
"""


def test_the_clock_survives_a_restart_and_starts_again_for_the_next_run() -> None:
    assert subprocess.check_output([sys.executable, "-c", PROGRAM], text=True).split() == ["56.0", "0.0", "False"]

"""The time that the user of a CLI command has waited, including the time before the command re-executed itself."""

import os
import time

STARTED = "_RIPIENO_COMMAND_STARTED_S"

_started_s: float | None = None


def start_command_clock() -> None:
    """Start the clock, or take over the one of the program that this process has replaced."""
    global _started_s
    _started_s = float(os.environ.pop(STARTED, time.monotonic()))


def export_command_clock() -> dict[str, str]:
    """Return the environment variables with which `start_command_clock` continues this clock."""
    return {} if _started_s is None else {STARTED: repr(_started_s)}


def take_waited_s() -> float | None:
    """Return the time since the command's start or the previous call, or None if this process is not a command."""
    global _started_s
    if _started_s is None:
        return None
    before_s, _started_s = _started_s, time.monotonic()
    return _started_s - before_s

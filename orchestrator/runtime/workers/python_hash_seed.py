"""A common PYTHONHASHSEED for all processes of a run.

A task may depend on hash() or set order, and Python fixes its hash seed at start-up.
"""

import os
import sys

from ripieno.orchestrator.runtime.workers.command_clock import export_command_clock, start_command_clock

HASH_SEED = "PYTHONHASHSEED"

_commands: list[str] = []  # this process's arguments, if it is a CLI command


def get_hash_seed() -> str:
    """Return the hash seed for a new run: this process's PYTHONHASHSEED, or "0" if that is random."""
    text = os.environ.get(HASH_SEED, "")
    return text if text.isdecimal() else "0"


def init_command() -> None:
    """Mark this process as a CLI command and fix its hash seed. May re-execute it; see `ensure_hash_seed`."""
    if not _commands:
        start_command_clock()
    _commands[:] = sys.orig_argv[1:]
    ensure_hash_seed(get_hash_seed())


def is_command() -> bool:
    """Return whether this process is a CLI command."""
    return bool(_commands)


def forget_command() -> None:
    """Undo `init_command`, in a forked process that does other work."""
    _commands.clear()


def ensure_hash_seed(seed: str) -> None:
    """Re-execute a CLI command with this hash seed if its own differs. Other processes are unaffected.

    Cost: 30 ms if called before other imports.
    """
    if _commands and os.environ.get(HASH_SEED) != seed:
        os.environ[HASH_SEED] = seed
        restart_command()


def restart_command() -> None:
    """Re-execute a CLI command with the present environment. Other processes are unaffected."""
    if _commands:
        os.execve(sys.executable, [sys.executable, *_commands], {**os.environ, **export_command_clock()})

"""Whether an engine is running a run, told without keeping its journal's lock."""

from __future__ import annotations

import socket

import psutil

from ripieno.orchestrator.engine.journal.lock import JournalLock, LockHolder, read_lock_holder
from ripieno.orchestrator.engine.storage.run_folder import RunFolder
from ripieno.orchestrator.errors import JournalHeld


def has_engine(files: RunFolder) -> bool:
    """Return whether an engine is running the run, on any host."""
    return find_engine(files) is not None or is_held_elsewhere(files)


def is_held_elsewhere(files: RunFolder) -> bool:
    """Return whether an engine on another host holds the run's journal."""
    holder = read_lock_holder(files.journal)
    if not holder.pid or holder.host == socket.gethostname():
        return False
    try:
        JournalLock(files.journal).release()
    except (JournalHeld, OSError) as error:
        return isinstance(error, JournalHeld)
    return False


def find_engine(files: RunFolder) -> LockHolder | None:
    """Return the holder of the journal lock, if it is alive on this machine and the run has not ended since."""
    try:
        locked_s = (files.journal / "lock").stat().st_mtime
        if files.outcome.exists() and files.outcome.stat().st_mtime >= locked_s:
            return None
        holder = read_lock_holder(files.journal)
        if holder.host != socket.gethostname():
            return None
        process = psutil.Process(holder.pid)
        return holder if process.create_time() <= locked_s + 1 and process.status() != psutil.STATUS_ZOMBIE else None
    except OSError, psutil.Error:
        return None

"""Stopping the engines on this machine before it goes down with the controller, as a container does."""

from __future__ import annotations

import time
from contextlib import suppress

import psutil

from ripieno.orchestrator.client.run_status import Status
from ripieno.orchestrator.controller.database import QueueUnusable
from ripieno.orchestrator.controller.engine_processes import find_local_engine
from ripieno.orchestrator.controller.queue import Queue
from ripieno.orchestrator.replay.run_status import find_engine
from ripieno.orchestrator.storage.run_folder import RunFolder
from ripieno.orchestrator.storage.run_lookup import list_run_folders

STOP_REASON = "the controller is restarting"


def stop_local_engines(queue: Queue) -> int:
    """Have every engine on this machine take a snapshot, wait until all have exited, and return their number.

    The next controller resumes their runs. None of them uses a retry, even if its engine is killed before it is done.
    """
    running: dict[str, psutil.Process] = {}
    stopping: dict[str, psutil.Process] = {}  # a second SIGTERM would make these exit without a snapshot
    try:
        for entry in queue.open():
            if entry.status in (Status.RUNNING, Status.STOPPING) and (engine := find_local_engine(entry)):
                (running if entry.status is Status.RUNNING else stopping)[entry.run] = engine
        for run in running:
            queue.change(run, status=Status.STOPPING, why=STOP_REASON, since_s=time.time())
    except QueueUnusable:  # the database may be going down too
        for folder in list_run_folders(queue.state):
            with suppress(psutil.NoSuchProcess):
                if folder.name not in stopping and (holder := find_engine(RunFolder(folder))):
                    running[folder.name] = psutil.Process(holder.pid)
    for engine in running.values():
        with suppress(psutil.NoSuchProcess):
            engine.terminate()
    for engine in (running | stopping).values():
        with suppress(psutil.NoSuchProcess):
            while engine.is_running() and engine.status() != psutil.STATUS_ZOMBIE:
                time.sleep(0.1)
    return len(running | stopping)

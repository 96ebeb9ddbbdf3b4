"""Loops over a controller's queue."""

from __future__ import annotations

from pathlib import Path

from benchmarks.scalability.loop_interface import Loop, Run
from ripieno.orchestrator.controller.heartbeats import Heartbeats
from ripieno.orchestrator.controller.run_queue import Entry, Queue
from ripieno.orchestrator.controller.run_scheduling_pass import Controller
from ripieno.orchestrator.controller.scheduling import Goodput
from tests.support.virtual_engines import VirtualEngines


def _started(size: int, folder: Path) -> Run:
    """Prepare a queue in which one run starts and every other gets a reason for waiting."""
    queue = Queue(folder)
    for number in range(size):
        queue.add(Entry(run=str(number), spec={}, cwd="", folder="", kind="GPU", submitted_s=0.0))
    controller = Controller(queue, VirtualEngines(), Heartbeats(), {"GPU": 1}, Goodput())

    def run() -> int:
        controller.reconcile(1.0)
        return size

    return run


WAITING = (Loop("runs in a controller's queue, one of which starts", _started),)

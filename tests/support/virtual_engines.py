"""In-memory engines for controller tests."""

from __future__ import annotations

from collections import Counter
from typing import Any

from ripieno.cluster.launchers.node_grant import Grant
from ripieno.orchestrator.controller.engine_processes import EngineExit, Process
from ripieno.orchestrator.controller.heartbeats import Heartbeats
from ripieno.orchestrator.controller.run_queue import Entry
from ripieno.protos import controller_pb2 as pb


class VirtualEngines:
    """Engines that run until a test calls `ended`.

    Attributes:
        workers: The number of workers that each run reports.
        grants: The nodes that each run is on.
        done: Each run's steps, out of 1e6.
        stop_requested: Runs that were asked to stop.
        unplaced: Runs that still wait for resources for their first workers.
        doubled_speed: The speedup that all runs report for twice as many workers.
    """

    def __init__(self) -> None:
        self.running: dict[str, Process] = {}
        self.workers: dict[str, int] = {}
        self.grants: dict[str, Grant | None] = {}
        self.done: Counter[str] = Counter()
        self.ends: dict[str, EngineExit] = {}
        self.started: list[str] = []
        self.stop_requested: set[str] = set()
        self.unplaced: set[str] = set()
        self.outage_reason, self.stuck, self.doubled_speed = "", False, 0.0

    def explain_unavailable(self) -> str:
        return self.outage_reason

    def start(self, entry: Entry, grant: Grant | None = None) -> Process:
        if entry.run not in self.running:
            self.started.append(entry.run)
            self.running[entry.run] = Process(len(self.started), 0.0)
            self.workers[entry.run] = entry.least
            self.grants[entry.run] = grant
            self.stop_requested.discard(entry.run)
        return self.running[entry.run]

    def alive(self, entry: Entry) -> bool:
        return entry.run in self.running

    def stop(self, entry: Entry) -> None:
        self.stop_requested.add(entry.run)

    def kill(self, entry: Entry) -> None:
        self.ended(entry.run, "")

    def end(self, entry: Entry) -> EngineExit:
        return self.ends[entry.run]

    def ended(self, run: str, outcome: str) -> None:
        del self.running[run]
        self.ends[run] = EngineExit(outcome, f"so it is with {run}")

    def beat(self, run: str, heartbeats: Heartbeats, **reports: Any) -> None:
        """Report a run's progress, and resize and move it as the controller answers."""
        workers = self.workers[run]
        grant = self.grants[run]
        progress = pb.Progress(
            run=run,
            done=self.done[run],
            total=1e6,
            unit="steps",
            present=workers,
            workers=0 if run in self.unplaced else workers,
            doubled_speed=self.doubled_speed,
            grant_serial=grant.serial if grant else None,
            **reports,
        )
        self.workers[run] = heartbeats.record(progress) or workers
        self.grants[run] = heartbeats.get_grant(run) or grant

"""In-memory engines for controller tests."""

from __future__ import annotations

from collections import Counter

from ripieno.orchestrator.controller.engine_processes import EngineExit, Process
from ripieno.orchestrator.controller.heartbeats import Heartbeats
from ripieno.orchestrator.controller.queue import Entry
from ripieno.protos import controller_pb2 as pb


class Virtual:
    """Engines that run until a test calls `finish`.

    Attributes:
        workers: The number of workers that each run reports.
        done: Each run's steps, out of 1e6.
        stop_requested: Runs that were asked to stop.
        unplaced: Runs that still wait for resources for their first workers.
        doubled_speed: The speedup that all runs report for twice as many workers.
    """

    def __init__(self) -> None:
        self.at_it: dict[str, Process] = {}
        self.workers: dict[str, int] = {}
        self.done: Counter[str] = Counter()
        self.ends: dict[str, EngineExit] = {}
        self.started: list[str] = []
        self.told: set[str] = set()
        self.homeless: set[str] = set()
        self.away_why, self.stuck, self.doubled_speed = "", False, 0.0

    def explain_unavailable(self) -> str:
        return self.away_why

    def start(self, entry: Entry) -> Process:
        if entry.run not in self.at_it:
            self.started.append(entry.run)
            self.at_it[entry.run] = Process(len(self.started), 0.0)
            self.workers[entry.run] = entry.least
            self.told.discard(entry.run)
        return self.at_it[entry.run]

    def alive(self, entry: Entry) -> bool:
        return entry.run in self.at_it

    def stop(self, entry: Entry) -> None:
        self.told.add(entry.run)

    def kill(self, entry: Entry) -> None:
        self.ended(entry.run, "")

    def end(self, entry: Entry) -> EngineExit:
        return self.ends[entry.run]

    def ended(self, run: str, outcome: str) -> None:
        del self.at_it[run]
        self.ends[run] = EngineExit(outcome, f"so it is with {run}")

    def beat(self, run: str, beats: Heartbeats) -> None:
        """Report a run's progress, and resize it as the controller answers."""
        workers = self.workers[run]
        said = pb.Progress(
            run=run,
            done=self.done[run],
            total=1e6,
            unit="steps",
            present=workers,
            workers=0 if run in self.homeless else workers,
            doubled_speed=self.doubled_speed,
        )
        self.workers[run] = beats.record(said) or workers

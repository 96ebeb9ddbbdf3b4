"""Real outages of 400 GPU nodes under drawn jobs, scheduled with and without the nodes' history.

The trace has no jobs, and each outage happens whether or not its node is in use.
Source: Shou et al. 2025, SIGCOMM (InfiniteHBD), arXiv:2502.03885; github.com/stepfun-ai/InfiniteHBD-Trace.
"""

from __future__ import annotations

import json
from collections import Counter, deque
from collections.abc import Sequence
from math import inf
from pathlib import Path
from random import Random
from statistics import mean
from typing import NamedTuple

from msgspec import structs

from benchmarks.harness import Report
from ripieno.orchestrator.controller.scheduling import Goodput
from ripieno.orchestrator.controller.scheduling.cluster_model import UNITS, Cluster, Shape, make_gpu_nodes
from ripieno.orchestrator.controller.scheduling.node_health import DAY_S, HOUR_S, Health, update_cordons
from ripieno.orchestrator.controller.simulator.simulated_cluster import SimulatedCluster
from ripieno.orchestrator.controller.simulator.simulated_run import Workload

NODES = 400
GPUS = 8
JOB_NODES = (4, 8, 16, 32, 64)
MEAN_JOB_S = 3 * DAY_S
LOST_S = 1800.0  # progress that an outage costs a job
LOADS = (0.7, 0.9)
SEEDS = 3
WHOLE_NODE = Shape(gpu=GPUS * UNITS)


class Event(NamedTuple):
    """The start (1) or the end (-1) of a fault."""

    at_s: float
    node: str
    change: int


def measure(report: Report, traces: Path, *, quick: bool) -> None:
    """Add one row for each load, with and without the history."""
    trace = json.loads((traces / "fault_trace.json").read_text(encoding="utf-8"))
    events = [
        Event(DAY_S * event["event_time"], event["node_id"], 1 if event["event_type"] == "fault_start" else -1)
        for event in trace
    ]
    events.sort(key=lambda event: event.at_s)
    for load in LOADS:
        for remembers in (False, True):
            replays = [Replay(events, load, seed, remembers=remembers) for seed in range(1 if quick else SEEDS)]
            for replay in replays:
                replay.run()
            interruptions = [replay.interruptions for replay in replays]
            report.rows.append(
                {
                    "load with faults": load,
                    "history": "with" if remembers else "without",
                    "interruptions": mean(interruptions),
                    "interruptions: from": min(interruptions),
                    "interruptions: to": max(interruptions),
                    "mean completion, h": mean(mean(replay.completions_s) for replay in replays) / HOUR_S,
                }
            )


class Replay:
    """One replay of the trace. The seed draws the jobs, and the order of the nodes."""

    def __init__(self, events: Sequence[Event], load: float, seed: int, *, remembers: bool) -> None:
        random = Random(seed)
        self._nodes = make_gpu_nodes(NODES, GPUS)
        faulty = sorted({event.node for event in events})
        names = dict(zip(faulty, random.sample([node.name for node in self._nodes], len(faulty)), strict=True))
        self._events = deque(event._replace(node=names[event.node]) for event in events)
        jobs: list[Workload] = []
        at_s = 0.0
        while (at_s := at_s + random.expovariate(load * NODES / mean(JOB_NODES) / MEAN_JOB_S)) < events[-1].at_s:
            nodes = random.choice(JOB_NODES)
            duration_s = random.expovariate(1 / MEAN_JOB_S)
            jobs.append(Workload(str(len(jobs)), "", at_s, duration_s, "resuming command", WHOLE_NODE, nodes))
        self._cluster = SimulatedCluster(Cluster(0.0, self._nodes, ()), Goodput(), jobs)
        self._remembers = remembers
        self._health = {node.name: Health() for node in self._nodes}
        self._faults = Counter[str]()  # under way, by node
        self.interruptions = 0
        self.completions_s: list[float] = []

    def run(self) -> None:
        cluster = self._cluster
        while cluster.has_work:
            event_s = self._events[0].at_s if self._events else inf
            cluster.advance(min(event_s, cluster.find_next_event_s(recheck_s=6 * HOUR_S)))
            while self._events and self._events[0].at_s <= cluster.now_s:
                self._handle(self._events.popleft())
            self._decide()
        self.completions_s = [run.now_s - run.workload.arrived_s for run in cluster.finished]

    def _handle(self, event: Event) -> None:
        self._faults[event.node] += event.change
        if self._remembers and event.change > 0:
            self._health[event.node].record_loss(event.at_s)
        elif self._remembers:
            self._health[event.node].record_return(event.at_s)
        for queued in self._cluster.queue.values() if self._faults[event.node] else ():
            is_new = not queued.has_lost_slots
            if self._cluster.evict(queued, event.node) and is_new:
                self.interruptions += 1
                queued.run.fail(LOST_S)

    def _decide(self) -> None:
        now_s = self._cluster.now_s
        nodes = [node for node in self._nodes if not self._faults[node.name]]
        if self._remembers:
            healths = [self._health[node.name] for node in nodes]
            update_cordons(healths, now_s)
            nodes = [
                structs.replace(node, is_cordoned=bool(health.cordon), rank=int(bool(health.explain_suspicion(now_s))))
                for node, health in zip(nodes, healths, strict=True)
            ]
        self._cluster.settings = Cluster(now_s, nodes, ())
        self._cluster.schedule()

"""The simulated cluster. Every minute, finished jobs leave, the policy decides, and moved jobs restart."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from functools import cache
from math import inf
from pathlib import Path
from random import Random

from benchmarks.scheduler.simulated_job import GPUS_PER_NODE, SimulatedJob
from benchmarks.scheduler.workload_performance import Application, read_rows
from ripieno.orchestrator.controller.scheduling import Policy, decide
from ripieno.orchestrator.controller.scheduling.cluster_model import (
    OVERDUE_S,
    UNITS,
    Cluster,
    Plan,
    Shape,
    Slot,
    Strategy,
    make_gpu_nodes,
)

NODES = 16
WORKLOADS = 8  # published workloads per load
CYCLE_S = 60
FOLDERS = {0.5: "workloads-0.5", 1.0: "workloads", 1.5: "workloads-1.5", 2.0: "workloads-2.0"}
"""Folders of the published workloads, by load."""


class Simulator:
    """The workloads in `traces`, the folder simulator/ of Pollux's repository."""

    def __init__(self, traces: Path) -> None:
        self._traces = traces
        self.application: Callable[[str], Application] = cache(lambda name: Application(traces / "traces" / name))
        self._alone_s: dict[tuple[str, ...], int] = {}

    def workload(self, load: float, number: int) -> Sequence[Mapping[str, str]]:
        """Return the jobs of workload `number` (1 to 8), in arrival order."""
        return read_rows(self._traces / FOLDERS[load] / f"workload-{number}.csv")

    def sample_workload(self, load: float, seed: int) -> Sequence[Mapping[str, str]]:
        """Sample a new workload of this load, drawing job types and arrival times from all published ones."""
        random, workloads = Random(seed), [self.workload(load, number) for number in range(1, WORKLOADS + 1)]
        jobs = [job for workload in workloads for job in workload]
        count = len(jobs) // len(workloads)
        times = sorted(int(job["time"]) for job in random.choices(jobs, k=count))
        kinds = enumerate(zip(random.choices(jobs, k=count), times, strict=True))
        return [{**job, "name": f"{job['application']}-{number}", "time": str(time)} for number, (job, time) in kinds]

    def simulate(
        self,
        workload: Sequence[Mapping[str, str]],
        policy: Policy,
        elastic: Callable[[int], bool],
        strategy: Strategy = "pack",
    ) -> Sequence[SimulatedJob]:
        """Simulate a workload to its end and return its jobs. `elastic` selects the elastic ones by number."""
        jobs = [
            SimulatedJob(number, row, self.application(row["application"]), elastic=elastic(number))
            for number, row in enumerate(workload)
        ]
        alone_s = {job.id: self._compute_solo_s(row) for job, row in zip(jobs, workload, strict=True)}
        nodes = make_gpu_nodes(NODES, GPUS_PER_NODE)
        shape = Shape(gpu=UNITS, strategy=strategy, gathers=strategy == "pack")
        is_ours = strategy == "pack"
        overdue_s = OVERDUE_S if is_ours else inf
        plan = Plan()
        now_s, arrived, active = 0, 0, list[SimulatedJob]()
        while active or arrived < len(jobs):
            for job in active:
                job.run(CYCLE_S, now_s)
            now_s += CYCLE_S
            active = [job for job in active if job.done_s is None]
            while arrived < len(jobs) and jobs[arrived].arrived_s <= now_s:
                active.append(jobs[arrived])
                arrived += 1
            runs = [job.to_run(alone_s[job.id], shape, has_budget=is_ours) for job in active]
            cluster = Cluster(now_s, nodes, runs, reservations=plan.reservations, turns=plan.turns, overdue_s=overdue_s)
            plan = decide(cluster, policy)
            for job in active:
                if (held := plan.slots.get(job.id, ())) != job.held:
                    job.move(held, now_s)
        return jobs

    def _compute_solo_s(self, row: Mapping[str, str]) -> int:
        """Return a job's duration alone on the workload's GPU count, which its user may declare."""
        key = row["application"], row["num_replicas"], row["batch_size"]
        if key not in self._alone_s:
            job = SimulatedJob(0, {**row, "time": "0"}, self.application(row["application"]), elastic=False)
            job.move(tuple(Slot(str(gpu // GPUS_PER_NODE)) for gpu in range(job.size)), 0)
            job.run(1e9, 0)
            assert job.done_s is not None
            self._alone_s[key] = job.done_s
        return self._alone_s[key]

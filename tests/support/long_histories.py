"""Seeded histories of two weeks in which arrivals never stop, with checks of the loss budget and of every wait.

The checks use what really happens to the simulated runs, and not the controller's books. Their constants are those of
the manual.
"""

from collections import Counter
from math import inf
from random import Random

from ripieno.orchestrator.controller.scheduling import POLICIES
from ripieno.orchestrator.controller.scheduling.cluster_model import UNITS, Cluster, Shape, make_gpu_nodes
from ripieno.orchestrator.controller.simulator.simulated_cluster import SimulatedCluster
from ripieno.orchestrator.controller.simulator.simulated_run import Workload
from tests.support.scheduling_histories import USERS, Violation, check_plan

HOUR_S = 3600.0
DAY_S = 24 * HOUR_S
LENGTH_S = 14 * DAY_S
OVERDUE_S = 12 * HOUR_S
RECHECK_S = 2 * HOUR_S


class NewestFirst:
    """A policy that would preempt anything for the latest arrival, and so starve the others."""

    preempts = preempts_equals = True

    def place(self, state):
        free = state.gpus
        placed = {}
        for job in sorted(state.jobs, key=lambda job: (-job.priority, -job.arrived_s)):
            if job.sizes[0] <= free:
                placed[job.id] = {0: job.sizes[0]}
                free -= job.sizes[0]
        return placed


class CheckedCluster(SimulatedCluster):
    """Raises Violation from `run`."""

    def __init__(self, settings, policy, workloads):
        super().__init__(settings, policy, workloads)
        longest_s = max(workload.duration_s + workload.start_s for workload in workloads) + RECHECK_S
        users = len({workload.user for workload in workloads})
        self.bound_s = OVERDUE_S + RECHECK_S + (2 * users + 1) * longest_s
        """The longest time for which a run is the one of its user that has waited longest."""
        self.lost_to_equals = Counter()
        self._first = {}  # by user: that run, its number of starts, and since when it is the first
        self._outranked_s = -inf

    def schedule(self):
        before = {name: (queued.run.size, queued.run.lost) for name, queued in self.queue.items()}
        self._check_waits()
        super().schedule()
        check_plan(self.cluster, self.plan)
        grown = [queued.entry.priority for name, queued in self.queue.items() if queued.run.size > before[name][0]]
        for name, (size, lost) in before.items():
            run = self.queue[name].run
            if run.lost > lost and max(grown, default=-inf) <= run.workload.priority:
                self.lost_to_equals[name] += run.lost - lost
                if self.lost_to_equals[name] > 900 * size + 0.05 * (run.used - run.lost) + 1e-6:
                    raise Violation("loss budget", run.workload)

    def _check_waits(self):
        """The bound holds while no run of a higher priority is present."""
        runs = [queued.run for queued in self.queue.values()]
        if any(run.workload.priority for run in runs):
            self._outranked_s = self.now_s
        for user in {run.workload.user for run in runs if not run.workers}:
            run = min((run for run in runs if run.workload.user == user and not run.workers), key=lambda run: run.now_s)
            if self._first.get(user, ())[:2] != (run, len(run.waits_s)):
                self._first[user] = run, len(run.waits_s), self.now_s
            if self.now_s - max(self._first[user][2], self._outranked_s) > self.bound_s:
                raise Violation("starved", run.workload)


def draw_history(seed):
    """Return the arguments of a `CheckedCluster`."""
    random = Random(f"two weeks {seed}")
    choose = random.choice
    nodes, gpus = choose([(1, 1), (1, 4), (2, 2), (2, 4), (3, 2), (2, 8)])
    users = USERS[: choose([1, 2, 2, 3])]
    kinds = choose([["command"], ["task"], *[["command", "resuming command", "task", "search"]] * 3])
    load = choose([0.5, 0.8, 1.0, 1.3])
    urgent = choose([0, 0, 0.2])
    workloads = []
    now_s = 0.0
    while now_s < LENGTH_S:
        kind = choose(kinds)
        size, least = choose([(1, 1), (1, 1), (1, gpus), (gpus, 1), (gpus, nodes)])
        duration_s = random.uniform(0.1, 12) * HOUR_S
        options = {
            "shape": Shape(gpu=size * UNITS),
            "least": least,
            "most": least * choose([1, 2, 4]) if kind in ("task", "search") else least,
            "scaling": choose([0.7, 1.0]),
            "start_s": choose([10, 120, 120, 1200]),
            "stop_s": choose([0, 30]),
            "save_every_s": choose([inf, inf, 600, 2 * HOUR_S]),
            "priority": int(now_s < LENGTH_S / 2 and random.random() < urgent),
        }
        user = choose(users)
        copies = choose([1, 1, 1, 3])
        for _ in range(copies):
            workloads.append(Workload(f"r{len(workloads)}", user, now_s, duration_s, kind, **options))
        mean_gap_s = 6 * HOUR_S * 1.5 * (2 + 2 * gpus + nodes * gpus) / 5 / (load * nodes * gpus)
        now_s += random.expovariate(1 / mean_gap_s)
    policies = [POLICIES["goodput"], *POLICIES.values(), POLICIES["goodput"], NewestFirst]
    shares = {user: choose([1.0, 1.0, 3.0]) for user in users}
    return Cluster(0.0, make_gpu_nodes(nodes, gpus), (), shares), policies[seed % len(policies)](), workloads

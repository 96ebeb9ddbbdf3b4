"""The real controller and queue on a virtual clock, with the simulator's runs behind its engines."""

from math import inf

from msgspec import structs

from ripieno.orchestrator.controller.engine_processes import EngineExit, Process
from ripieno.orchestrator.controller.heartbeats import Heartbeats
from ripieno.orchestrator.controller.leader_clock import LeaderClock
from ripieno.orchestrator.controller.node_monitor import NodeSettings
from ripieno.orchestrator.controller.run_scheduling_pass import Controller
from ripieno.orchestrator.controller.scheduling import POLICIES
from ripieno.orchestrator.controller.simulator.simulated_run import SimulatedRun
from tests.support.virtual_nodes import make_node

EPOCH_S = 1e9


class SimulatedTeam:
    """A controller for nodes with these numbers of GPUs. It is also that controller's `Engines`.

    Attributes:
        offset_s: The system clock's lead over the true time `now_s`.
    """

    def __init__(self, queue, gpus, workloads, policy="goodput"):
        self.queue = queue
        self.runs = {workload.name: SimulatedRun(workload) for workload in workloads}
        self.ends_s = {}
        self.now_s = 0.0
        self.offset_s = EPOCH_S
        self._gpus = gpus
        self._policy = policy
        self._coming = sorted(workloads, key=lambda workload: workload.arrived_s)
        self._has_changed = False
        self.fail_over()

    def fail_over(self):
        """Replace the leader by one that knows only the queue."""
        self.heartbeats = Heartbeats(lambda: self.now_s)
        self._clock = LeaderClock(self.queue, lambda: self.now_s + self.offset_s, lambda: self.now_s)
        nodes = NodeSettings([make_node(f"n{number}", gpu=count) for number, count in enumerate(self._gpus)])
        policy = POLICIES[self._policy]()
        self._controller = Controller(self.queue, self, self.heartbeats, {"GPU": sum(self._gpus)}, policy, nodes=nodes)

    def play(self, until_s, step_s=3600.0):
        """Go from event to event, until that time or until all runs have ended."""
        self._reconcile()
        while self.now_s < until_s and len(self.ends_s) < len(self.runs):
            times_s = [time_s for run in self.runs.values() for time_s in (run.now_s, run.ready_s, run.ends_s)]
            self.now_s = min(
                until_s, self.now_s + step_s, *(time_s if time_s > self.now_s else inf for time_s in times_s)
            )
            for name, run in self._list_working():
                run.advance(self.now_s)
                if run.ends_s <= self.now_s:
                    self.ends_s[name] = self.now_s
            self._reconcile()

    def count_starts(self):
        return {name: len(run.waits_s) for name, run in self.runs.items()}

    def _list_working(self):
        return [(name, run) for name, run in self.runs.items() if run.workers and name not in self.ends_s]

    def _reconcile(self):
        now_s = self._clock.read()
        while self._coming and self._coming[0].arrived_s <= self.now_s:
            self.queue.add(structs.replace(self._coming.pop(0).make_entry(), submitted_s=now_s, since_s=now_s))
        self._has_changed = True
        while self._has_changed:
            self._has_changed = False
            self._beat()
            self._controller.reconcile(now_s)
            self._beat()

    def _beat(self):
        for _, run in self._list_working():
            if (workers := self.heartbeats.record(run.report())) not in (0, run.workers):
                run.resize(workers)
                self._has_changed = True

    def explain_unavailable(self):
        return ""

    def start(self, entry, grant=None):
        self.runs[entry.run].start(entry.workers, self.now_s)
        return Process(1, 0.0)

    def alive(self, entry):
        run = self.runs[entry.run]
        return entry.run not in self.ends_s and bool(run.workers or run.now_s > self.now_s)

    def stop(self, entry):
        self.runs[entry.run].stop()
        self._has_changed = True

    def kill(self, entry):
        self.runs[entry.run].now_s = self.now_s
        self._has_changed = True

    def end(self, entry):
        return EngineExit("done" if entry.run in self.ends_s else "interrupted", "")

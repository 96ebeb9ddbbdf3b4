"""A cluster on a virtual clock. The controller's own code describes its runs, decides, and keeps the books."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable
from dataclasses import dataclass, field
from math import ceil, inf
from sys import maxsize

from msgspec import structs

from ripieno.orchestrator.controller import run_accounting as accounting
from ripieno.orchestrator.controller.heartbeats import HeartbeatState
from ripieno.orchestrator.controller.run_profiles import get_profile
from ripieno.orchestrator.controller.run_queue import NO_PLACEMENT, Entry, Placement
from ripieno.orchestrator.controller.scheduling import Policy, decide
from ripieno.orchestrator.controller.scheduling.cluster_model import Cluster, Plan, Run, Slots
from ripieno.orchestrator.controller.scheduling.recent_usage import RecentUsage
from ripieno.orchestrator.controller.scheduling_policy_inputs import make_run
from ripieno.orchestrator.controller.simulator.simulated_run import SimulatedRun, Workload
from ripieno.orchestrator.runs.client.run_status import Status
from ripieno.orchestrator.runtime.verb.run_profile import RunProfile

CYCLE_S = 60.0
"""An arrival or an end is decided on at the next multiple of this time."""

RECHECK_S = 600.0
"""The longest time without a decision while a run waits or could grow."""


@dataclass(slots=True)
class QueuedRun:
    """An unfinished run, with the controller's record of it.

    Attributes:
        rates: The speeds that have been measured in its latest start, by worker count.
        has_lost_slots, fewest: See `Run`.
        description: Kept while it waits.
    """

    run: SimulatedRun
    entry: Entry
    profile: RunProfile
    rates: dict[int, float] = field(default_factory=dict)
    has_lost_slots: bool = False
    fewest: int = 0
    description: Run | None = None

    def beat(self) -> HeartbeatState:
        """Return what the controller knows from the heartbeats so far."""
        run = self.run
        if run.workload.kind == "task" and run.now_s > run.ready_s:
            self.rates[run.workers] = run.speed
        return HeartbeatState(run.report(), self.rates, run.now_s - run.ready_s if run.now_s >= run.ready_s else None)


class SimulatedCluster:
    """Runs workloads under a policy.

    Args:
        settings: The nodes, shares and limits. They may be replaced between two steps.

    Attributes:
        queue: The unfinished runs that have arrived, by name.
        finished: The other runs that have arrived. The clock of each shows its end.
        cluster, plan: The latest decision.
    """

    def __init__(self, settings: Cluster, policy: Policy, workloads: Iterable[Workload] = ()) -> None:
        self.settings = settings
        self.policy = policy
        self.now_s = 0.0
        self.queue: dict[str, QueuedRun] = {}
        self.finished: list[SimulatedRun] = []
        self.cluster = settings
        self.plan = Plan()
        self._coming = deque(sorted(workloads, key=lambda workload: workload.arrived_s))
        self._usage = RecentUsage(0.0)

    @property
    def has_work(self) -> bool:
        return bool(self.queue or self._coming)

    def run(self, until_s: float = inf, recheck_s: float = RECHECK_S) -> None:
        """Simulate until that time, or until all runs have ended."""
        while self.has_work and self.now_s < until_s:
            self.advance(self.find_next_event_s(recheck_s))
            self.schedule()

    def find_next_event_s(self, recheck_s: float = RECHECK_S) -> float:
        """Return the time of the next decision. There must be work."""
        times_s = [queued.run.ends_s for queued in self.queue.values()]
        if self._coming:
            times_s.append(self._coming[0].arrived_s)
        if any(queued.run.workers < queued.entry.most for queued in self.queue.values()):
            times_s.append(self.now_s + recheck_s)
        return CYCLE_S * max(self.now_s // CYCLE_S + 1, ceil(min(times_s) / CYCLE_S))

    def submit(self, workload: Workload) -> None:
        entry = workload.make_entry()
        self.queue[workload.name] = QueuedRun(SimulatedRun(workload), entry, get_profile(entry))

    def advance(self, now_s: float) -> None:
        """Let the runs work, end and arrive until this time."""
        self.now_s = now_s
        for run in [queued.run for queued in self.queue.values() if queued.run.workers]:
            if run.ends_s <= now_s:
                del self.queue[run.workload.name]
                self.finished.append(run)
            run.advance(now_s)
        while self._coming and self._coming[0].arrived_s <= now_s:
            self.submit(self._coming.popleft())

    def evict(self, queued: QueuedRun, node: str, fewest: int = 0) -> bool:
        """Take a failed node away from a run, and return whether it used that node."""
        placement = queued.entry.placement
        if node not in placement.nodes:
            return False
        slots = tuple(slot for slot in placement.slots if slot.node != node)
        queued.entry = structs.replace(queued.entry, placement=structs.replace(placement, slots=slots))
        queued.has_lost_slots = True
        queued.fewest = fewest
        return True

    def schedule(self) -> None:
        """Decide, and carry the plan out. The clock moves on until the preempted runs have stopped."""
        self.cluster = structs.replace(
            self.settings,
            now_s=self.now_s,
            runs=[queued.description or self._describe(queued) for queued in self.queue.values()],
            gpu_usage=self._usage.read(self.now_s, of_gpus=True),
            cpu_usage=self._usage.read(self.now_s, of_gpus=False),
            reservations=self.plan.reservations,
            turns=self.plan.turns,
        )
        self.plan = self.decide(self.cluster)
        self._usage.follow(self.cluster, self.plan)
        planned = self.plan.slots
        changed = [run for run in self.cluster.runs if planned.get(run.id, ()) != run.slots or run.has_lost_slots]
        stopping = [run for run in changed if run.id not in planned]
        starting = [run for run in changed if not self.queue[run.id].run.workers]
        for run in changed:
            if run.id in planned and self.queue[run.id].run.workers:
                self._resize(run, planned[run.id])
        self.now_s = max(map(self._stop, stopping), default=self.now_s)
        for run in starting:
            self._start(run, planned[run.id])

    def decide(self, cluster: Cluster) -> Plan:
        """Return the plan. A subclass may check it, or decide otherwise."""
        return decide(cluster, self.policy)

    def _describe(self, queued: QueuedRun) -> Run:
        workload = queued.run.workload
        heartbeat = HeartbeatState()
        pools = workload.pools
        if queued.run.workers:
            heartbeat = queued.beat()
            pools = (queued.entry.part,)
            ledger = accounting.book_readiness(queued.entry, heartbeat, self.now_s)
            queued.entry = structs.replace(queued.entry, ledger=ledger)
        run = make_run(
            queued.entry, queued.profile, workload.shape, dict.fromkeys(pools, maxsize), self.now_s, heartbeat
        )
        run = structs.replace(
            run, excluded=workload.excluded, has_lost_slots=queued.has_lost_slots, fewest=queued.fewest
        )
        queued.description = None if queued.run.workers else run
        return run

    def _start(self, run: Run, slots: Slots) -> None:
        queued = self.queue[run.id]
        queued.run.start(run.shape.count_workers(slots), self.now_s)
        queued.description = None
        queued.entry = structs.replace(
            queued.entry,
            status=Status.RUNNING,
            since_s=self.now_s,
            changed_s=self.now_s,
            part=self.plan.get_pool(run),
            workers=queued.run.workers,
            placement=Placement(run.shape, slots),
            ledger=accounting.book_start(queued.entry, self.now_s),
        )

    def _resize(self, run: Run, slots: Slots) -> None:
        queued = self.queue[run.id]
        entry = queued.entry
        workers = run.shape.count_workers(slots)
        taken = max(0, run.shape.count_workers(run.slots) - workers)
        queued.entry = structs.replace(
            entry,
            workers=workers,
            placement=Placement(run.shape, slots),
            ledger=accounting.book_shrink(entry, queued.beat(), self.now_s, taken, self.plan.takers.get(run.id)),
            **accounting.accrue_usage(entry, self.now_s),
        )
        queued.run.resize(workers)
        queued.has_lost_slots = workers < entry.least
        queued.fewest *= queued.has_lost_slots

    def _stop(self, run: Run) -> float:
        """Preempt a run, and return the time at which it has stopped."""
        queued = self.queue[run.id]
        entry = structs.replace(queued.entry, ledger=accounting.book_preemption(queued.entry, run, self.plan))
        entry = structs.replace(
            entry, since_s=self.now_s, ledger=accounting.book_stop(entry, queued.beat(), self.now_s)
        )
        queued.run.stop()
        stopped_s = queued.run.now_s
        entry = structs.replace(
            entry,
            status=Status.WAITING,
            since_s=stopped_s,
            placement=NO_PLACEMENT,
            evictions=entry.evictions + 1,
            ledger=accounting.book_exit(entry, HeartbeatState(), stopped_s),
            **accounting.accrue_usage(entry, stopped_s),
        )
        self.queue[run.id] = QueuedRun(queued.run, entry, queued.profile)
        return stopped_s

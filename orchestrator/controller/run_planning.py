"""Gathers the inputs of the scheduling decision, and decides again only when they have changed."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence, Set
from typing import NamedTuple

from msgspec import structs

from ripieno.cluster.launchers import matches_labels
from ripieno.orchestrator.controller import prometheus_metrics
from ripieno.orchestrator.controller.confinement_obstacles import ConfinementObstacles
from ripieno.orchestrator.controller.heartbeats import Heartbeats, HeartbeatState
from ripieno.orchestrator.controller.node_monitor import NodeMonitor
from ripieno.orchestrator.controller.node_pools import KINDS, get_resource_kind, match_pools, parse_host_labels
from ripieno.orchestrator.controller.placement_tracking import PlacementTracker, list_node_sizes
from ripieno.orchestrator.controller.run_profiles import get_profile
from ripieno.orchestrator.controller.run_queue import Entry, Queue, holds_place
from ripieno.orchestrator.controller.run_shapes import count_fewest_workers, make_local_shape, make_shape
from ripieno.orchestrator.controller.scheduling import Job, Policy, State, apply_quotas, decide, sort_by_precedence
from ripieno.orchestrator.controller.scheduling.cluster_model import (
    UNITS,
    Cluster,
    Node,
    Plan,
    Run,
    Shape,
    Slots,
    has_aggregator,
)
from ripieno.orchestrator.controller.scheduling.draft_plan import subtract_slots
from ripieno.orchestrator.controller.scheduling.free_resources import FreeResources
from ripieno.orchestrator.controller.scheduling.loss_budget import LOSES_EVERYTHING, LOSES_NOTHING
from ripieno.orchestrator.controller.scheduling.pool_scheduling import make_jobs
from ripieno.orchestrator.controller.scheduling.recent_usage import RecentUsage
from ripieno.orchestrator.controller.scheduling_log import DecisionLog
from ripieno.orchestrator.controller.scheduling_policy_inputs import make_run
from ripieno.orchestrator.controller.usable_nodes import list_usable_nodes, subtract_local_cpus
from ripieno.orchestrator.controller.usage_and_quotas import MONTH_S, Limits, load_recent_usage, sum_usage_h
from ripieno.orchestrator.runs.client.run_status import Status

CYCLE_S = 60.0
"""Interval at which the policy decides again without an event, since run speeds and remaining work change."""

RESIZE_COST_S = 5.0
"""Time that an elastic run loses when a worker moves. Training continues while the new worker loads."""


class Schedule(NamedTuple):
    """A decision with its inputs.

    Attributes:
        order: Each pool's runs by precedence.
        over_quota: The runs for which no nodes are requested, because their accounts could not use them.
        spent: By "CPU" and "GPU", the accounts that have used up their hours.
    """

    cluster: Cluster
    plan: Plan
    order: Mapping[str, Sequence[Run]]
    over_quota: Set[str]
    spent: Mapping[str, Set[str]]


class Planner:
    """The planner of one leader."""

    def __init__(
        self,
        queue: Queue,
        policy: Policy,
        heartbeats: Heartbeats,
        nodes: NodeMonitor,
        tracker: PlacementTracker,
        obstacles: ConfinementObstacles,
    ) -> None:
        self._obstacles = obstacles
        self._queue = queue
        self._policy = policy
        self._heartbeats = heartbeats
        self._nodes = nodes
        self._tracker = tracker
        self._log = DecisionLog(queue)
        self._usage: RecentUsage | None = None  # until the first decision
        self._previous = Plan()
        self._latest: tuple[object, Schedule] | None = None  # with the inputs that do not depend on time
        self._promised: dict[str, tuple[str, Slots]] = {}  # pool and slots, by waiting run that others make space for
        self._waiting: dict[str, tuple[Entry, Run | None]] = {}
        self._layout: object = None  # what those runs depend on, apart from their entries
        self._node_sizes: Set[Shape] = frozenset()

    def forget(self) -> None:
        """Decide afresh next time."""
        self._latest = None
        self._promised = {}

    def plan(
        self,
        entries: Sequence[Entry],
        limits: Limits,
        capacity: Mapping[str, int],
        max_capacity: Mapping[str, int],
        now_s: float,
        *,
        grows: bool = True,
    ) -> Schedule:
        """Return the schedule of all but the stopping runs. Raises QueueUnusable.

        Args:
            capacity, max_capacity: The size of each pool, now and at most.
            grows: Elastic runs may get more workers.
        """
        nodes = list_usable_nodes(self._nodes, self._tracker, entries, now_s)
        runs = self._list_runs(entries, capacity, {node.name for node in nodes}, now_s)
        if not grows:
            runs = [*map(_forbid_growth, runs)]
        if self._nodes.is_local:
            nodes = [subtract_local_cpus(node, entries, runs) for node in nodes]
        runs = self._keep_promises(runs, nodes, now_s)
        if not any(entry.status is Status.STOPPING or entry.placement.releasing for entry in entries):
            self._promised = {}  # these runs start in this pass, or never would
        inputs = nodes, capacity, [run if not run.slots else _drop_times(run) for run in runs]
        if self._latest is None or self._latest[0] != inputs or abs(now_s - self._latest[1].cluster.now_s) >= CYCLE_S:
            self._latest = inputs, self._decide(nodes, runs, limits, max_capacity, now_s)
        return self._latest[1]

    def _decide(
        self, nodes: Sequence[Node], runs: Sequence[Run], limits: Limits, max_capacity: Mapping[str, int], now_s: float
    ) -> Schedule:
        shares = {run.user: limits.get(run.user).share for run in runs}
        spent = {kind: self._find_exhausted_accounts(shares, limits, kind, now_s) for kind in KINDS}
        quotas = {kind: _scale(limits.list_quotas(shares, kind)) | dict.fromkeys(spent[kind], 0) for kind in KINDS}
        if self._usage is None:
            self._previous = self._log.load_latest_plan()
            self._usage = load_recent_usage(self._queue, now_s)
        cluster = Cluster(
            now_s,
            nodes,
            runs,
            shares,
            RESIZE_COST_S,
            gpu_quotas=quotas["GPU"],
            cpu_quotas=quotas["CPU"],
            max_sizes=_scale(max_capacity),
            gpu_usage=self._usage.read(now_s, of_gpus=True),
            cpu_usage=self._usage.read(now_s, of_gpus=False),
            reservations=self._previous.reservations,
            turns=self._previous.turns,
            reclaims_shares=limits.policy.reclaim_shares,
        )
        with prometheus_metrics.DECISION.time():
            plan = decide(cluster, self._policy)
        self._log.record(self._policy, cluster, plan)
        self._previous = plan
        self._usage.follow(cluster, plan)
        changed = [run for run in runs if run.slots != plan.slots.get(run.id, ())]
        if any(subtract_slots(run.slots, plan.slots.get(run.id, ())) for run in changed if run.slots):
            starting = (run for run in changed if not (run.slots or run.has_lost_slots))
            self._promised.update((run.id, (plan.get_pool(run), plan.slots[run.id])) for run in starting)
        order, over_quota = _order_runs(cluster, plan, quotas)
        return Schedule(cluster, plan, order, over_quota, spent)

    def _keep_promises(self, runs: list[Run], nodes: Sequence[Node], now_s: float) -> list[Run]:
        """Let the waiting runs for which others have been preempted hold their slots, so that no other takes them."""
        promised = self._promised
        if not promised:
            return runs
        self._promised = {}
        free = FreeResources(nodes)
        usable = {node.name for node in nodes if not node.is_cordoned}
        free.take_held(runs)
        for position, run in enumerate(runs):
            if run.id not in promised or run.slots or run.has_lost_slots:
                continue
            pool, slots = promised[run.id]
            if all(slot.node in usable for slot in slots) and free.try_take(run.shape, slots):
                self._promised[run.id] = promised[run.id]
                counts = (run.shape.count_workers(slots),)
                runs[position] = structs.replace(
                    run, slots=slots, counts=counts, speeds=(), pools=(pool,), keeps=True, changed_s=now_s
                )
        return runs

    def _list_runs(
        self, entries: Iterable[Entry], capacity: Mapping[str, int], usable: Set[str], now_s: float
    ) -> list[Run]:
        """Describe the runs that have a pool. A waiting run's description is reused until its entry changes."""
        present = self._nodes.present
        layout = capacity, [(name, record.seen.total, record.status.state) for name, record in present.items()]
        earlier = self._waiting
        if layout != self._layout:
            earlier = {}
            self._layout = layout
            self._node_sizes = list_node_sizes(self._nodes)
        self._waiting = {}
        avoided = self._nodes.list_avoided(now_s)
        runs = []
        for entry in entries:
            if holds_place(entry):
                run = self._describe_started(entry, capacity, usable, now_s)
            else:
                if (cached := earlier.get(entry.run)) is None or cached[0] != entry:
                    cached = entry, self._describe_waiting(entry, capacity, now_s)
                self._waiting[entry.run] = cached
                run = cached[1]
            if run is None:
                continue
            if run.id in avoided or run.id in self._tracker.refused:
                excluded = run.excluded.union(self._tracker.refused.get(run.id, ()))
                run = structs.replace(run, avoided=frozenset(avoided.get(run.id, ())), excluded=excluded)
            if self._obstacles.unfit_nodes and self._obstacles.is_confined(entry):
                run = structs.replace(run, excluded=run.excluded.union(self._obstacles.unfit_nodes))
            runs.append(run)
        return runs

    def _describe_waiting(self, entry: Entry, capacity: Mapping[str, int], now_s: float) -> Run | None:
        pools = {pool: capacity[pool] for pool in match_pools(entry.kind, capacity)}
        if not pools:
            return None
        profile = get_profile(entry)
        if self._nodes.is_local:
            return make_run(entry, profile, make_local_shape(entry), pools, now_s, HeartbeatState())
        run = make_run(entry, profile, make_shape(entry, self._node_sizes), pools, now_s, HeartbeatState())
        # Trials do not depend on each other, so a search need not wait for a node that is being repaired.
        if profile.has_independent_workers and entry.amount(entry.least) <= max(pools.values()):
            healths = (record.health for record in self._nodes.present.values())
            if any(not health.is_in_service or health.find_blame(now_s).reason for health in healths):
                run = structs.replace(run, fewest=count_fewest_workers(entry))
        return structs.replace(run, excluded=self._list_unmatched(entry))

    def _describe_started(
        self, entry: Entry, capacity: Mapping[str, int], usable: Set[str], now_s: float
    ) -> Run | None:
        shape = entry.placement.shape
        if shape is None or entry.status is Status.STOPPING or not entry.part:
            return None
        pools = {entry.part: capacity.get(entry.part, 0)}
        run = make_run(entry, get_profile(entry), shape, pools, now_s, self._heartbeats.get_state(entry.run))
        slots = tuple(slot for slot in run.slots if slot.node in usable)
        if entry.status is Status.WAITING:  # a restart is new work
            slots = tuple(slot for slot in slots if self._nodes.present[slot.node].health.is_in_service)
        bundles = len(slots) - has_aggregator(slots)
        is_whole = bundles % shape.hosts == 0 and has_aggregator(slots) == bool(shape.aggregator_cpu)
        has_lost_slots = not is_whole or shape.count_workers(slots) not in run.counts
        return structs.replace(
            run,
            slots=slots,
            has_lost_slots=has_lost_slots,
            fewest=count_fewest_workers(entry) if has_lost_slots and entry.status is Status.RUNNING else 0,
            excluded=self._list_unmatched(entry),
            unwanted=self._tracker.unwanted.get(entry.run, ()),
        )

    def _list_unmatched(self, entry: Entry) -> frozenset[str]:
        """Return the nodes that a run's host labels rule out."""
        if self._nodes.is_local or not (labels := parse_host_labels(entry.kind)):
            return frozenset()
        records = self._nodes.present.items()
        return frozenset(name for name, record in records if not matches_labels(record.seen.total.labels, labels))

    def _find_exhausted_accounts(self, accounts: Iterable[str], limits: Limits, kind: str, now_s: float) -> Set[str]:
        """Return those of the accounts that have used up their CPU-hours or GPU-hours."""
        left_h = {account: hours for account in accounts if (hours := limits.get(account).get_hours(kind)) is not None}
        if left_h:
            used_h = sum_usage_h(self._queue, self._queue.list_allocated(), now_s - MONTH_S, now_s)
            for consumer, hours in used_h.items():
                if consumer.kind == kind and consumer.account in left_h:
                    left_h[consumer.account] -= hours
        return {account for account, hours in left_h.items() if hours <= 0}


def _order_runs(
    cluster: Cluster, plan: Plan, quotas: Mapping[str, Mapping[str, int]]
) -> tuple[Mapping[str, Sequence[Run]], Set[str]]:
    """Return `Schedule.order` and `Schedule.over_quota`."""
    by_pool = defaultdict[str, dict[str, Run]](dict)
    for run in cluster.runs:
        by_pool[plan.get_pool(run)][run.id] = run
    held = {run.id: run.slots for run in cluster.runs}
    order = {}
    jobs_by_kind: dict[str, list[Job]] = {kind: [] for kind in KINDS}
    for pool, runs in by_pool.items():
        recent = cluster.gpu_usage if get_resource_kind(pool) == "GPU" else cluster.cpu_usage
        usage = {user: mean * UNITS for user, mean in recent.items()}
        state = State(cluster.now_s, 1, 0, make_jobs(runs.values(), 1, held), cluster.shares, usage=usage)
        jobs = sort_by_precedence(state)
        order[pool] = [runs[job.id] for job in jobs]
        jobs_by_kind[get_resource_kind(pool)] += jobs
    within_quota = {job.id for kind, jobs in jobs_by_kind.items() for job in apply_quotas(jobs, quotas[kind])}
    return order, held.keys() - within_quota


def _scale(amounts: Mapping[str, int]) -> dict[str, int]:
    return {name: amount * UNITS for name, amount in amounts.items()}


def _forbid_growth(run: Run) -> Run:
    count = max(1, sum(workers <= run.shape.count_workers(run.slots) for workers in run.counts))
    return structs.replace(run, counts=run.counts[:count], speeds=run.speeds[:count])


def _drop_times(run: Run) -> Run:
    """Return a started run without what changes all the time."""
    speeds = (1.0,) if run.speeds else ()
    cost = LOSES_NOTHING if run.cost.allows_stop else LOSES_EVERYTHING
    return structs.replace(run, speeds=speeds, left=0.0, changed_s=None, served_gpu_s=0.0, long_s=None, cost=cost)

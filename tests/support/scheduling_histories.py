"""Seeded histories of arrivals, unequal nodes, other Ray jobs and faults, with a check of every decision.

The checks add up the slots themselves, and share no code with the scheduler's bookkeeping.
"""

from collections import Counter
from random import Random

from msgspec import structs

from ripieno.orchestrator.controller.scheduling import POLICIES, node_health
from ripieno.orchestrator.controller.scheduling.cluster_model import UNITS, Cluster, Node, Shape
from ripieno.orchestrator.controller.simulator.simulated_cluster import SimulatedCluster
from ripieno.orchestrator.controller.simulator.simulated_run import Workload

STEP_S = 600.0
STORMY_STEPS = 20
CALM_STEPS = 400
"""Steps without faults and other jobs, within which every run that can fit must end. Small runs keep arriving."""

USERS = ("ann", "ben", "eve")


class Violation(AssertionError):
    """A broken invariant, which `args[0]` names."""


def list_overbooked(nodes, holdings):
    """Return the names of the nodes that cannot hold these pairs of a shape and its slots."""
    cpu, gpu, memory, fractions = Counter(), Counter(), Counter(), Counter()
    for shape, slots in holdings:
        for slot in slots:
            if slot.is_aggregator:
                cpu[slot.node] += shape.aggregator_cpu
                continue
            cpu[slot.node] += shape.cpu
            memory[slot.node] += shape.memory
            if shape.gpu % UNITS:
                fractions[slot.node, slot.shared_gpu] += shape.gpu
            else:
                gpu[slot.node] += shape.gpu
    for (name, _), units in fractions.items():
        gpu[name] += UNITS if units <= UNITS else 10**9
    sizes = {node.name: node for node in nodes}
    return [
        name
        for name in cpu
        if name not in sizes
        or cpu[name] > sizes[name].cpu
        or gpu[name] > sizes[name].gpu
        or memory[name] > sizes[name].memory
    ]


def count_workers(run, slots):
    return sum(not slot.is_aggregator for slot in slots) / run.shape.hosts


def count_charge(shape, slots):
    if shape.gpu:
        return sum(shape.gpu for slot in slots if not slot.is_aggregator)
    return sum(shape.aggregator_cpu if slot.is_aggregator else shape.cpu for slot in slots)


def check_plan(cluster, plan):
    """Raise Violation if a plan breaks an invariant."""
    nodes = {node.name: node for node in cluster.nodes}
    holdings = [(run.shape, plan.slots.get(run.id, ())) for run in cluster.runs]
    if overbooked := list_overbooked(cluster.nodes, holdings):
        raise Violation("overbooked", overbooked)
    after = Counter()
    for run in cluster.runs:
        slots = plan.slots.get(run.id, ())
        after[run.user, bool(run.shape.gpu)] += count_charge(run.shape, slots)
        if any(
            nodes[slot.node].is_cordoned or slot.node in run.excluded for slot in Counter(slots) - Counter(run.slots)
        ):
            raise Violation("barred node", run)
        if slots:
            workers = count_workers(run, slots)
            has_aggregator = sum(slot.is_aggregator for slot in slots) == bool(run.shape.aggregator_cpu)
            if workers % 1 or not has_aggregator or not (run.fewest or run.counts[0]) <= workers <= run.counts[-1]:
                raise Violation("incomplete gang", run, slots)
        elif run.slots and not run.has_lost_slots:
            if run.keeps:
                raise Violation("protected run preempted", run)
            smallest = run.slots[: bool(run.shape.aggregator_cpu) + run.counts[0] * run.shape.hosts]
            if not list_overbooked(cluster.nodes, [*holdings, (run.shape, smallest)]):
                raise Violation("preemption in vain", run)
    for (user, on_gpus), units in after.items():
        quota = (cluster.gpu_quotas if on_gpus else cluster.cpu_quotas).get(user)
        if quota is not None and units > quota:
            raise Violation("quota", user)


class History(SimulatedCluster):
    def __init__(self, seed):
        self.random = random = Random(f"history {seed}")
        super().__init__(Cluster(0.0, (), ()), POLICIES[("goodput", "fifo", "las", "backfill")[seed % 4]]())
        self.nodes = [self._draw_node(f"n{number}") for number in range(random.randint(2, 5))]
        self.health = {node.name: node_health.Health() for node in self.nodes}
        self.shares = random.choice([{}, {}, dict.fromkeys(USERS, 1.0), {"ann": 3.0}])
        self.quotas = random.choice([{}, {"ann": 3 * UNITS, "ben": 6 * UNITS}])
        self.absent = set()
        self.cordoned = set()  # by an operator
        self.foreign = {}  # GPUs and CPUs by node
        self.arrivals = 0
        self.preemptions = 0

    def _draw_node(self, name):
        choose = self.random.choice
        gpu = choose([0, 1, 2, 4, 4, 8]) * UNITS
        pool = choose(["GPU a", "GPU a", "GPU a", "GPU b"]) if gpu else ""
        return Node(
            name, choose([4, 8, 16]) * UNITS, gpu, choose([16, 64]) * UNITS, "CPU", pool, speed=choose([1, 1, 0.5])
        )

    def _draw_run(self):
        choose = self.random.choice
        gpu = int(choose([0, 0, 0.25, 0.5, 0.6, 1, 1, 1, 2, 4, 8]) * UNITS)
        shape = Shape(
            cpu=int(choose([0.25, 1, 1, 3]) * UNITS),
            gpu=gpu,
            memory=choose([0, 0, 4, 12]) * UNITS,
            hosts=choose([1, 1, 1, 1, 2]),
            aggregator_cpu=choose([0, 0, UNITS // 2]),
            strategy=choose(["pack", "pack", "pack", "spread"]),
            gathers=bool(gpu) and choose([False, True]),
        )
        least = choose([1, 1, 1, 2, 3])
        pinned = choose([None] * 9 + [choose(self.nodes)])
        self._add(
            shape,
            least=least,
            most=least + choose([0, 0, 0, 2, 5]),
            priority=choose([0, 0, 0, 1, 2]),
            preemptible=self.random.random() >= 0.15,
            pools=choose([("GPU a",), ("GPU a", "GPU b")]) if gpu else ("CPU",),
            excluded=frozenset(node.name for node in self.nodes if pinned and node is not pinned),
        )

    def _add(self, shape, **fields):
        self.arrivals += 1
        duration_s = self.random.randint(2, 6) * STEP_S
        kind = self.random.choice(["task", "task", "resuming command", "command", "search"])
        user = self.random.choice(USERS)
        self.submit(
            Workload(f"r{self.arrivals}", user, self.now_s, duration_s, kind, shape, scaling=0.8, start_s=0, **fields)
        )

    def run(self):
        """Simulate the history. Raises Violation."""
        for _ in range(STORMY_STEPS):
            for _ in range(self.random.choice([0, 0, 1, 1, 2])):
                self._draw_run()
            self._inject()
            self._step()
        self.absent.clear()
        self.cordoned.clear()
        self.foreign.clear()
        expected = {name for name, queued in self.queue.items() if self._can_fit(queued.run.workload)}
        for _ in range(CALM_STEPS):
            if not expected & self.queue.keys():
                return
            self._add_small_runs(
                on_gpus=any(self.queue[name].entry.kind == "GPU" for name in expected & self.queue.keys())
            )
            self._step()
        raise Violation("starved", [self.queue[name].run.workload for name in expected & self.queue.keys()])

    def _add_small_runs(self, on_gpus):
        """Keep the nodes fragmented."""
        runs = [queued.run for queued in self.queue.values()]
        if sum(not run.workers and run.workload.arrived_s >= STORMY_STEPS * STEP_S for run in runs) < 2:
            for _ in range(2):
                self._add(Shape(UNITS, UNITS * on_gpus), pools=("GPU a", "GPU b") if on_gpus else ("CPU",))

    def _can_fit(self, run):
        """Try every node for the aggregator, on the empty cluster."""
        shape = run.shape
        bundles = run.least * shape.hosts
        if (bundles * shape.gpu or bundles * shape.cpu + shape.aggregator_cpu) > self.quotas.get(run.user, 10**9):
            return False
        nodes = [node for node in self.nodes if node.name not in run.excluded]

        def count(node, cpu):
            limits = [cpu // shape.cpu, node.memory // (shape.memory or 1)]
            if shape.gpu:
                limits.append(node.gpu // UNITS * (UNITS // shape.gpu) or node.gpu // shape.gpu)
            return min(limits)

        return any(
            sum(
                count(node, node.cpu - shape.aggregator_cpu * (node is host))
                for node in nodes
                if pool in ("CPU", node.gpu_pool)
            )
            >= bundles
            for pool in run.pools
            for host in nodes
        )

    def _inject(self):
        node = self.random.choice(self.nodes)
        draw = self.random.random()
        if draw < 0.12:
            self.absent ^= {node.name}
            self.foreign.pop(node.name, None)
            for queued in self.queue.values():
                self.evict(queued, node.name, self.random.randint(0, 1))
        elif draw < 0.3:
            self.foreign[node.name] = self.random.choice([0, 1, 2]) * UNITS
            holdings = [(queued.run.workload.shape, queued.entry.placement.slots) for queued in self.queue.values()]
            if list_overbooked(self._list_nodes(), holdings):
                del self.foreign[node.name]
        elif draw < 0.45:
            for queued in [queued for queued in self.queue.values() if node.name in queued.entry.placement.nodes][:1]:
                kind = self.random.choice(["hardware", "device"])
                node_health.record_fault(
                    self.health,
                    node.name,
                    node_health.Fault(self.now_s, kind, queued.entry.run, "command"),
                    len(self.health),
                )
                self.evict(queued, node.name, self.random.randint(0, 1))
        elif draw < 0.53:
            self.cordoned ^= {node.name}

    def _list_nodes(self):
        return [
            structs.replace(
                node,
                cpu=node.cpu - self.foreign.get(node.name, 0),
                gpu=max(0, node.gpu - self.foreign.get(node.name, 0)),
                is_cordoned=node.name in self.cordoned or bool(self.health[node.name].cordon),
                rank=int(bool(self.health[node.name].explain_suspicion(self.now_s))),
            )
            for node in self.nodes
            if node.name not in self.absent
        ]

    def _step(self):
        node_health.update_cordons([*self.health.values()], self.now_s)
        self.settings = Cluster(
            0.0, self._list_nodes(), (), self.shares, 5.0, self.quotas, self.quotas, overdue_s=3600.0
        )
        self.schedule()
        self.advance(self.now_s + STEP_S)
        for name in sorted(self.plan.slots.keys() - self.queue.keys()):
            for slot in self.plan.slots[name]:
                self.health[slot.node].record_success()

    def decide(self, cluster):
        avoiding = {name: health.list_avoiding_runs(self.now_s) for name, health in self.health.items()}
        runs = [
            structs.replace(run, avoided=frozenset(name for name in avoiding if run.id in avoiding[name]))
            for run in cluster.runs
        ]
        cluster = structs.replace(cluster, runs=runs)
        plan = super().decide(cluster)
        check_plan(cluster, plan)
        self.preemptions += sum(bool(run.slots) and run.id not in plan.slots for run in runs)
        return plan

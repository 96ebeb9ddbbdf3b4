"""Seeded histories of arrivals, unequal nodes, other Ray jobs and faults, with a check of every decision.

The checks add up the slots themselves, and share no code with the scheduler's bookkeeping.
"""

from collections import Counter
from random import Random

from msgspec import structs

from ripieno.orchestrator.scheduling import POLICIES, decide, node_health
from ripieno.orchestrator.scheduling.cluster_model import UNITS, Cluster, Node, Run, Shape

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


class History:
    def __init__(self, seed):
        self.random = random = Random(f"history {seed}")
        self.policy = POLICIES[("goodput", "fifo", "las", "backfill")[seed % 4]]()
        self.nodes = [self._draw_node(f"n{number}") for number in range(random.randint(2, 5))]
        self.health = {node.name: node_health.Health() for node in self.nodes}
        self.shares = random.choice([{}, {}, dict.fromkeys(USERS, 1.0), {"ann": 3.0}])
        self.quotas = random.choice([{}, {"ann": 3 * UNITS, "ben": 6 * UNITS}])
        self.runs = {}
        self.absent = set()
        self.cordoned = set()  # by an operator
        self.foreign = {}  # GPUs and CPUs by node
        self.now_s = 0.0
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
            tuple(range(least, least + choose([1, 1, 1, 3, 6]))),
            priority=choose([0, 0, 0, 1, 2]),
            keeps=self.random.random() < 0.15,
            pools=choose([("GPU a",), ("GPU a", "GPU b")]) if gpu else ("CPU",),
            excluded=frozenset(node.name for node in self.nodes if pinned and node is not pinned),
        )

    def _add(self, shape, counts, **fields):
        self.arrivals += 1
        name = f"r{self.arrivals}"
        left = self.random.randint(2, 6) * STEP_S
        self.runs[name] = Run(name, self.random.choice(USERS), self.now_s, shape, counts, left=left, **fields)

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
        expected = {name for name, run in self.runs.items() if self._can_fit(run)}
        for _ in range(CALM_STEPS):
            if not expected & self.runs.keys():
                return
            self._add_small_runs(on_gpus=any(self.runs[name].shape.gpu for name in expected & self.runs.keys()))
            self._step()
        raise Violation("starved", [self.runs[name] for name in expected & self.runs.keys()])

    def _add_small_runs(self, on_gpus):
        """Keep the nodes fragmented. Runs beyond a fair share wait for others, as CPU runs do for GPU runs."""
        waiting = sum(not run.slots and run.arrived_s >= STORMY_STEPS * STEP_S for run in self.runs.values())
        if waiting < 2 and not self.shares:
            for _ in range(2):
                self._add(Shape(UNITS, UNITS * on_gpus), (1,), pools=("GPU a", "GPU b") if on_gpus else ("CPU",))

    def _can_fit(self, run):
        """Try every node for the aggregator, on the empty cluster."""
        shape = run.shape
        bundles = run.counts[0] * shape.hosts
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
            for run in self.runs.values():
                self._lose(run, node.name)
        elif draw < 0.3:
            self.foreign[node.name] = self.random.choice([0, 1, 2]) * UNITS
            if list_overbooked(self._list_nodes(), [(run.shape, run.slots) for run in self.runs.values()]):
                del self.foreign[node.name]
        elif draw < 0.45:
            for run in [run for run in self.runs.values() if any(slot.node == node.name for slot in run.slots)][:1]:
                fault = node_health.Fault(self.now_s, self.random.choice(["hardware", "device"]), run.id, "command")
                node_health.record_fault(self.health, node.name, fault)
                self._lose(run, node.name)
        elif draw < 0.53:
            self.cordoned ^= {node.name}

    def _lose(self, run, name):
        if (slots := tuple(slot for slot in run.slots if slot.node != name)) != run.slots:
            self.runs[run.id] = structs.replace(run, slots=slots, has_lost_slots=True, fewest=self.random.randint(0, 1))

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
        avoiding = {name: health.list_avoiding_runs(self.now_s) for name, health in self.health.items()}
        runs = [
            structs.replace(run, avoided=frozenset(name for name in avoiding if run.id in avoiding[name]))
            for run in self.runs.values()
        ]
        self.cluster = Cluster(self.now_s, self._list_nodes(), runs, self.shares, 5.0, self.quotas, self.quotas)
        self.plan = decide(self.cluster, self.policy)
        check_plan(self.cluster, self.plan)
        for run in runs:
            self._advance(run, self.plan.slots.get(run.id, ()))
        self.now_s += STEP_S

    def _advance(self, run, slots):
        workers = count_workers(run, slots)
        self.preemptions += bool(run.slots and not slots)
        left = run.left - STEP_S * (workers / run.counts[0]) ** 0.8
        if left <= 0:
            del self.runs[run.id]
            node_health.record_success(self.health, {slot.node for slot in slots}, run.id, "command", self.now_s)
            return
        is_short = 0 < workers < run.counts[0]
        self.runs[run.id] = structs.replace(
            run,
            slots=slots,
            left=left,
            speeds=[(count / run.counts[0]) ** 0.8 for count in run.counts] if slots else (),
            changed_s=run.changed_s if slots == run.slots else self.now_s,
            pools=tuple(sorted(run.pools, key=lambda pool: pool != self.plan.get_pool(run))),
            is_reserving=run.id in self.plan.reserved,
            has_lost_slots=is_short,
            fewest=run.fewest if is_short else 0,
        )

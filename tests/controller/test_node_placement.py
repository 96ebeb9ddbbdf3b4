"""Which nodes runs get, on simulated engines. tests/controller/test_scheduling_histories.py checks the invariants."""

from collections import Counter
from dataclasses import dataclass

import pytest
from msgspec import structs

from ripieno.cluster.launchers import ResourceRequest
from ripieno.orchestrator.controller.node_monitor import NodeSettings
from ripieno.orchestrator.controller.node_pools import count_pools
from ripieno.orchestrator.controller.node_table import save_order
from ripieno.orchestrator.controller.resource_request import compute_run_resources
from ripieno.orchestrator.controller.scheduling import Goodput, decide
from ripieno.orchestrator.controller.scheduling import cluster_model as model
from ripieno.orchestrator.controller.scheduling.cluster_model import UNITS, Run, Shape, Slot, make_gpu_nodes
from ripieno.orchestrator.controller.scheduling.loss_budget import LOSES_NOTHING
from ripieno.orchestrator.controller.scheduling.node_health import Order
from ripieno.orchestrator.controller.usage_and_quotas import Limits, sum_usage_h
from ripieno.orchestrator.spec import Spec
from ripieno.protos import controller_pb2 as pb
from tests.controller.test_controller import HOUR_S, Cluster, entry
from tests.support.virtual_nodes import make_node

COMMAND = {"command": {"args": ["true"]}}
RESUMING = {"command": {"args": ["true"], "resumes": True, "load_s": 10}}
POLICIES = ["goodput", "fifo", "las", "backfill"]


class NodeCluster(Cluster):
    """Nodes a, b, c, … with these numbers of GPUs."""

    def __init__(self, queue, *gpus, checks=None, **options):
        self.queue = queue
        self.nodes = [make_node(name, gpu=count) for name, count in zip("abcdefgh", gpus, strict=False)]
        capacity = count_pools(node.total for node in self.nodes)
        self.lost = set()
        settings = NodeSettings(self.nodes, start_checks=checks, check_s=60.0 if checks else 0.0, lost=self.lost)
        super().__init__(queue, capacity, nodes=settings, **options)

    def submit(self, run, gpus=1, on="", **fields):
        fields = {"spec": COMMAND, "submitted_s": self.now_s, "since_s": self.now_s, **fields}
        self.queue.add(structs.replace(entry(run, gpus, f"GPU host={on}" if on else "GPU"), **fields))

    def submit_spec(self, run, **spec):
        self.submit(run, spec=spec, **compute_run_resources(Spec.model_validate(spec))._asdict())

    def settle(self, after_s=0.0, passes=4):
        """Let time pass, and then run passes between which the stopped engines exit."""
        self.now_s += after_s
        for _ in range(passes):
            self.look(self.now_s + 1)
            for run in self.engines.stop_requested & self.engines.running.keys():
                self.engines.ended(run, "interrupted")

    def report(self, run, **reports):
        self.engines.beat(run, self.heartbeats, **reports)

    @property
    def places(self):
        return {run: "".join(sorted(self.engines.grants[run].nodes)) for run in self.engines.running}

    @property
    def preempted(self):
        return {run.run: run.evictions for run in self.queue.list_all() if run.evictions}


@pytest.mark.parametrize("policy", POLICIES[:3])
def test_a_run_that_fits_on_no_node_preempts_nothing_is_not_charged_and_blocks_nothing(queue, policy):
    cluster = NodeCluster(queue, 2, 2, policy=policy)
    for host in "ab":
        cluster.submit(f"high-{host}", on=host, priority=5)
        cluster.submit(f"low-{host}", on=host)
    cluster.settle()
    cluster.submit("whole", 2, priority=5)
    cluster.settle(100)
    assert not cluster.preempted
    assert "2 GPUs" in queue.get("whole").why
    cluster.submit("small", priority=5)
    cluster.settle()
    whole = queue.get("whole")
    assert (whole.status, whole.served_s) == ("waiting", 0)
    assert "small" in cluster.places
    assert sum(cluster.preempted.values()) == 1


@pytest.mark.parametrize("policy", POLICIES)
@pytest.mark.parametrize("claim", [{"priority": 1}, {"account": "ben"}], ids=["priority", "share"])
@pytest.mark.slow
def test_a_preemption_frees_one_node_and_the_waiting_run_gets_it(queue, policy, claim):
    cluster = NodeCluster(queue, 2, 2, policy=policy)
    for run in ("a1", "b1", "a2", "b2"):
        cluster.submit(run, on=run[0], spec=RESUMING)
    cluster.settle()
    cluster.submit("whole", 2, **claim)
    cluster.settle(100)
    cluster.settle(100)
    if policy == "backfill" or (policy == "fifo" and "account" in claim):
        assert not cluster.preempted
    else:
        node = cluster.places["whole"]
        assert cluster.preempted == {f"{node}1": 1, f"{node}2": 1}


def test_the_place_of_a_victim_that_stops_early_is_not_given_away(queue):
    cluster = NodeCluster(queue, 2, 2, policy="las")
    for run in ("a1", "b1", "a2", "b2"):
        cluster.submit(run, on=run[0], spec=RESUMING)
    cluster.settle()
    cluster.submit("whole", 2, account="ben")
    cluster.look(100)
    for victim in sorted(cluster.engines.stop_requested):
        cluster.engines.ended(victim, "interrupted")
        cluster.look(cluster.now_s + 100)
    assert cluster.engines.started[4:] == ["whole"]


@pytest.mark.parametrize("policy", POLICIES)
def test_small_runs_are_packed_so_that_large_nodes_stay_free(queue, policy):
    cluster = NodeCluster(queue, 8, 2, 4, policy=policy)
    for number in range(6):
        cluster.submit(str(number))
        cluster.settle(passes=1)
    cluster.submit("whole", 8)
    cluster.settle()
    assert "".join(cluster.places.values()) == "bbcccca"


@pytest.mark.parametrize(("fraction", "started"), [(0.25, 8), (1 / 3, 6), (0.6, 2)])
def test_fractions_share_a_gpu_within_the_quota_and_are_charged_as_such(queue, fraction, started):
    cluster = NodeCluster(queue, 2, limits=Limits(quotas={"": 2}))
    for number in range(9):
        cluster.submit(str(number), fraction)
    cluster.look(1.0)
    assert len(cluster.places) == started
    (hours,) = sum_usage_h(queue, queue.list_allocated(), 0.0, 1.0 + HOUR_S).values()
    assert hours == pytest.approx(fraction * started, rel=1e-3)


def test_fractions_share_a_cpu_of_the_controllers_own_machine(queue):
    cluster = Cluster(queue, {"CPU": 1})
    for run in "abc":
        queue.add(entry(run, 0.5))
    cluster.look(1.0)
    assert cluster.engines.started == ["a", "b"]


def test_a_gpu_run_takes_cpus_only_from_runs_on_the_node_that_it_gets(queue):
    cluster = NodeCluster(queue, 1, 0)
    for host in "ab":
        cluster.submit(f"on-{host}", 8, kind=f"CPU host={host}", spec=RESUMING)
    cluster.settle()
    cluster.submit("gpu", cpus_each=1.0)
    cluster.settle(100)
    assert cluster.places == {"on-b": "b", "gpu": "a"}


@pytest.mark.parametrize("slow", "abc")
def test_a_shrinking_run_gives_up_its_slowest_node(queue, slow):
    cluster = NodeCluster(queue, 1, 1, 1)
    cluster.submit("elastic", most=3)
    cluster.settle()
    cluster.report("elastic", node_speeds=dict.fromkeys("abc", 1.0) | {slow: 0.8})
    cluster.submit("rigid")
    cluster.settle()
    assert cluster.places == {"elastic": "abc".replace(slow, ""), "rigid": slow}


def test_nodes_are_emptied_for_a_run_that_is_overdue(queue):
    cluster = NodeCluster(queue, 2, 2)
    for host in "ab":
        cluster.submit(host, on=host, preemptible=False)
    cluster.settle()
    cluster.submit("whole", 2)
    cluster.settle(model.OVERDUE_S)
    for run in ("first", "second"):
        cluster.submit(run)
    cluster.settle()
    assert "whole" in queue.get("second").why
    (emptied,) = {"a", "b"} - {cluster.places["first"]}
    cluster.engines.ended(emptied, "done")
    cluster.settle()
    assert cluster.places["whole"] == emptied


@pytest.mark.parametrize("is_visible", [True, False])
def test_a_run_whose_place_another_job_takes_is_placed_again_and_not_charged(queue, is_visible):
    cluster = NodeCluster(queue, 1, 2)
    cluster.engines.unplaced.add("run")
    cluster.submit("run", spec={**COMMAND, "schedule": {"requeue": False}})
    cluster.settle()
    assert cluster.places == {"run": "a"}
    if is_visible:
        cluster.nodes[0] = cluster.nodes[0]._replace(taken=ResourceRequest(0, 1))
    else:
        cluster.report("run", moves=[pb.MoveRequest(node_id="a", cause="refused")])
    cluster.settle(passes=10)
    assert (cluster.places, queue.get("run").served_s, cluster.preempted) == ({"run": "b"}, 0, {})


@pytest.mark.parametrize("node_id", ["a", "before a restart of Ray"])
def test_a_later_stage_that_cannot_get_its_node_is_requeued(queue, node_id):
    cluster = NodeCluster(queue, 1, 2)
    cluster.submit("chain")
    cluster.settle()
    cluster.engines.unplaced.add("chain")
    cluster.report("chain", moves=[pb.MoveRequest(node_id=node_id, cause="refused")])
    cluster.settle()
    assert cluster.engines.started == ["chain", "chain"]
    assert queue.get("chain").served_s > 0


@pytest.mark.parametrize("policy", POLICIES)
def test_a_reserved_node_is_used_although_an_equal_run_comes_first(queue, policy):
    cluster = NodeCluster(queue, 2, 2, policy=policy)
    for host in "ab":
        cluster.submit(host, on=host, preemptible=False)
    cluster.settle()
    cluster.submit("older", 2, wish="pause")
    cluster.submit("whole", 2)
    cluster.settle(model.OVERDUE_S)
    queue.change("older", wish="run")
    cluster.engines.ended("a", "done")
    cluster.settle()
    assert cluster.places["whole"] == "a"


def test_many_users_runs_that_fit_nowhere_do_not_block_one_that_can_preempt():
    single = Shape(gpu=UNITS)
    runs = [Run(f"{node}-{n}", "", 0.0, single, (1,), slots=(Slot(node),), priority=n) for node in "01" for n in (0, 5)]
    runs += [Run(user, user, 0.0, Shape(gpu=2 * UNITS), (1,), priority=5) for user in map(str, range(50))]
    runs.append(Run("small", "", 0.0, single, (1,), priority=5))
    assert "small" in decide(model.Cluster(0.0, make_gpu_nodes(2, 2), runs), Goodput()).slots


def test_a_reservation_widens_while_its_node_does_not_empty():
    single = Shape(gpu=UNITS)
    runs = [Run(node, "", 0.0, single, (1,), slots=(Slot(node),), keeps=True) for node in "0123"]
    runs.append(Run("whole", "", 0.0, Shape(gpu=2 * UNITS), (1,)))
    plans = [model.Plan()]
    for hours in (11.9, 12, 36, 60):
        cluster = model.Cluster(hours * HOUR_S, make_gpu_nodes(4, 2), runs, reservations=plans[-1].reservations)
        plans.append(decide(cluster, Goodput()))
    assert [len(plan.reserved.get("whole", ())) for plan in plans[1:]] == [0, 1, 2, 3]


def test_elastic_scripts_that_do_not_fit_together_do_not_preempt_each_other_for_ever(queue):
    cluster = NodeCluster(queue, 4)
    for run in "xy":
        cluster.submit(run, least=3, most=4)
    for _ in range(10):
        cluster.settle(70)
    assert len(cluster.engines.started) <= 3


def test_a_lost_worker_is_replaced_or_its_run_goes_on_without_it(queue):
    cluster = NodeCluster(queue, 1, 1, 1)
    cluster.submit_spec("run", task="a:B", train={"workers": 2}, resources={"per_worker": {"gpu": 1}})
    cluster.settle()
    lost = []
    for workers in (2, 1):
        lost.append(next(node for node in cluster.nodes if node.name in cluster.places["run"]))
        cluster.nodes.remove(lost[-1])
        cluster.settle()
        assert cluster.places["run"] == "".join(node.name for node in cluster.nodes)
        assert queue.get("run").workers == workers
    assert queue.get("run").why
    cluster.nodes += lost
    cluster.settle()
    assert (queue.get("run").workers, queue.get("run").why, cluster.engines.started) == (2, "", ["run"])


def test_a_run_of_an_earlier_release_keeps_the_nodes_that_ray_gave_it(queue):
    cluster = NodeCluster(queue, 1, 4)
    cluster.submit("old", status="running", part="GPU", workers=1, pid=1)
    cluster.engines.start(queue.get("old"))
    cluster.nodes[1] = cluster.nodes[1]._replace(held={"old": ResourceRequest(0, 1)})
    cluster.submit("whole", 4)
    cluster.settle()
    assert cluster.places == {"old": "b"}
    save_order(queue, ["b"], Order("drain"))
    cluster.heartbeats.record(pb.Progress(run="old", workers=1))
    cluster.settle()
    assert (cluster.places, cluster.engines.started) == ({"old": "a"}, ["old", "old"]), "it moves by a restart"


@pytest.mark.parametrize(
    ("more", "nodes"),
    [
        ({}, [4]),
        ({"placement": "spread"}, [1, 1, 2]),
        ({"placement": "strict_pack"}, [4]),
    ],
)
@pytest.mark.parametrize("then", [[], [{"train": {"workers": 1}}]], ids=["run", "chain"])
def test_a_specs_placement_is_honored(queue, more, nodes, then):
    cluster = NodeCluster(queue, 2, 4, 2)
    cluster.submit_spec(
        "run", task="a:B", train={"workers": 4}, resources={"per_worker": {"gpu": 1}, **more}, then=then
    )
    cluster.settle()
    grant = cluster.engines.grants["run"]
    assert sorted(count * grant.bundle.gpu for count in Counter(grant.nodes).values()) == nodes


def test_a_growing_training_run_moves_to_as_few_nodes_as_possible():
    shape = Shape(gpu=UNITS, gathers=True)
    runs = [
        Run("small", "", 0.0, shape, (1,), slots=(Slot("0"),), keeps=True),
        Run("wide", "", 0.0, shape, (1, 8), (1.0, 7.0), 1e6, slots=(Slot("0"),)),
    ]
    plan = decide(model.Cluster(0.0, make_gpu_nodes(3, 4), runs), Goodput())
    assert Counter(slot.node for slot in plan.slots["wide"]) == {"1": 4, "2": 4}


@pytest.mark.parametrize("preemptible", [True, False])
def test_a_scattered_training_run_moves_to_one_node_once_that_is_free(queue, preemptible):
    cluster = NodeCluster(queue, 2, 2)
    for host in "ab":
        cluster.submit(host, on=host)
    cluster.settle()
    cluster.submit_spec("run", task="a:B", train={"workers": 2}, resources={"per_worker": {"gpu": 1}})
    queue.change("run", preemptible=preemptible)
    cluster.settle()
    cluster.engines.ended("a", "done")
    cluster.settle(1000)
    assert (cluster.places["run"], cluster.preempted) == ("aa" if preemptible else "ab", {})


@dataclass
class OnlySingles:
    """A plug-in that knows only whole GPUs, and stops every job of more than one."""

    def place(self, state):
        singles = [job for job in state.jobs if job.sizes[0] == 1]
        return {job.id: {number // state.gpus_per_node: 1} for number, job in enumerate(singles[: state.gpus])}


def test_a_plug_in_counts_whole_gpus_and_is_obeyed_on_unequal_nodes():
    nodes = [model.Node("a", gpu=UNITS), model.Node("b", gpu=8 * UNITS)]
    runs = [
        Run("double", "", 0.0, Shape(gpu=2 * UNITS), (1,), slots=(Slot("b"),), cost=LOSES_NOTHING),
        Run("single", "", 0.0, Shape(gpu=UNITS), (1,)),
        Run("half", "", 0.0, Shape(gpu=UNITS // 2), (1,)),
    ]
    assert decide(model.Cluster(0.0, nodes, runs), OnlySingles()).slots.keys() == {"single", "half"}

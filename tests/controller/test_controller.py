"""Scheduling, waiting reasons and preemption on simulated engines. tests/chaos covers faults."""

from __future__ import annotations

import re
from collections.abc import Mapping
from itertools import groupby
from pathlib import Path

import pytest
from msgspec import structs
from sqlalchemy import event

from ripieno.cluster.launchers import GPU_TYPE, ResourceRequest
from ripieno.orchestrator.controller.admission_control import AdmissionRules
from ripieno.orchestrator.controller.autoscaling import UNLIMITED, Autoscaling
from ripieno.orchestrator.controller.confinement_obstacles import ConfinementObstacles
from ripieno.orchestrator.controller.heartbeats import Heartbeats
from ripieno.orchestrator.controller.node_monitor import NodeSettings
from ripieno.orchestrator.controller.resource_request import RunResources
from ripieno.orchestrator.controller.run_queue import Entry, Queue
from ripieno.orchestrator.controller.run_scheduling_pass import Controller
from ripieno.orchestrator.controller.scheduling import POLICIES
from ripieno.orchestrator.controller.usage_and_quotas import MONTH_S, NO_LIMITS, Limits
from ripieno.orchestrator.runs.client.run_status import DesiredState, Status
from ripieno.protos import controller_pb2 as pb
from tests.support.virtual_engines import VirtualEngines
from tests.support.virtual_nodes import PoolNodes, make_node

CAPACITY = {"CPU": 4, "GPU": 2}
HOUR_S = 3600.0


class Cluster:
    """A controller on a virtual clock, and engines that beat after each of its looks."""

    def __init__(
        self,
        queue: Queue,
        capacity: Mapping[str, int] = CAPACITY,
        limits: Limits = NO_LIMITS,
        policy: str = "goodput",
        growth: Autoscaling | None = None,
        memory_gb: Mapping[str, float] = {},
        engines: VirtualEngines | None = None,
        taken: Mapping[str, int] = {},
        nodes: NodeSettings | None = None,
        obstacles: ConfinementObstacles | None = None,
    ) -> None:
        is_local = capacity.keys() <= {"CPU", "GPU"} and not (taken or growth)
        nodes = nodes or NodeSettings(None if is_local else PoolNodes(capacity, taken), memory_gb.get("CPU", 0.0))
        self.engines, self.now_s = engines or VirtualEngines(), 0.0
        self.heartbeats = Heartbeats(lambda: self.now_s)
        self._controller = Controller(
            queue, self.engines, self.heartbeats, capacity, POLICIES[policy](), limits, growth, nodes, obstacles
        )

    def look(self, now_s: float) -> None:
        self.now_s = now_s
        self._controller.reconcile(now_s)
        for run in self.engines.running:
            self.engines.done[run] += 0 if self.engines.stuck else self.engines.workers[run]
            for _ in range(2):  # the second heartbeat confirms the resize
                self.engines.beat(run, self.heartbeats)


@pytest.fixture
def queue(tmp_path: Path) -> Queue:
    return Queue(tmp_path)


def entry(run: str, size: int = 1, kind: str = "CPU", most: int = 1) -> Entry:
    """Return a queue entry for up to `most` workers of `size` each."""
    return Entry(run=run, spec={"task": run}, cwd="", folder="", kind=kind, each=size, most=most, submitted_s=0.0)


@pytest.mark.parametrize("workers", [1, 3, 7])
def test_a_run_with_more_cpus_than_the_machine_gets_all_of_them(queue: Queue, workers: int) -> None:
    asked = RunResources("CPU", 0.5, 4.0, workers, workers)
    admitted = AdmissionRules(CAPACITY, counts_cpus=False).admit_run("", asked, "ann")
    cluster = Cluster(queue)
    queue.add(structs.replace(entry("large"), **admitted._asdict()))
    cluster.look(1.0)
    queue.add(entry("small"))
    cluster.look(2.0)
    assert cluster.engines.workers == {"large": workers}


def test_an_elastic_run_uses_idle_capacity(queue: Queue) -> None:
    cluster = Cluster(queue)
    workers = cluster.engines.workers
    queue.add(entry("elastic", most=9))
    cluster.look(1.0)
    assert workers == {"elastic": 1}, "the speedup of more workers is not measured yet"
    for now_s in (10.0, 20.0, 30.0):
        cluster.look(now_s)
    assert workers == {"elastic": 4}
    queue.add(entry("rigid", 2))
    cluster.look(31.0)
    assert (workers, queue.get("rigid").status) == ({"elastic": 2}, "waiting"), "the capacity is still being released"
    cluster.look(32.0)
    assert (workers, queue.get("elastic").workers) == ({"elastic": 2, "rigid": 1}, 2)
    cluster.engines.ended("rigid", "done")
    cluster.look(33.0)
    assert workers["elastic"] == 4


def test_an_elastic_run_grows_even_near_its_end(queue: Queue) -> None:
    cluster = Cluster(queue)
    cluster.engines.done["elastic"] = 999_994
    queue.add(entry("elastic", most=4))
    queue.add(entry("rigid", 3))
    for now_s in (1.0, 10.0, 20.0):
        cluster.look(now_s)
    assert cluster.engines.workers["elastic"] == 1
    cluster.engines.ended("rigid", "done")
    cluster.look(30.0)
    assert cluster.engines.workers["elastic"] == 4


@pytest.mark.parametrize(("doubled_speed", "workers"), [(1.0, 1), (1.9, 4)])
def test_an_elastic_run_grows_only_while_it_speeds_up(queue: Queue, doubled_speed: float, workers: int) -> None:
    cluster = Cluster(queue)
    cluster.engines.doubled_speed = doubled_speed
    queue.add(entry("elastic", most=9))
    for now_s in (1.0, 10.0, 20.0, 30.0):
        cluster.look(now_s)
    assert cluster.engines.workers == {"elastic": workers}


def test_a_heartbeat_sent_before_a_resize_does_not_acknowledge_it() -> None:
    heartbeats = Heartbeats(lambda: 0.0)
    two = pb.Progress(run="elastic", workers=2)
    heartbeats.order("elastic", 6)
    assert heartbeats.record(two) == 6, "the number of workers after the pending resize"
    heartbeats.order("elastic", 2)
    assert not heartbeats.has_confirmed("elastic")
    assert not heartbeats.reconcile_requested.is_set()
    heartbeats.record(two)
    assert heartbeats.has_confirmed("elastic")
    assert heartbeats.reconcile_requested.is_set(), "other runs wait for the released capacity"


def test_runs_start_in_order_and_waiting_runs_have_a_reason(queue: Queue) -> None:
    cluster = Cluster(queue, policy="fifo")
    engines = cluster.engines
    for run, size in (("first", 3), ("second", 2), ("third", 1)):
        queue.add(entry(run, size))
    queue.add(entry("on a GPU", 2, "GPU"))
    cluster.look(1.0)
    assert engines.started == ["first", "on a GPU"]
    assert re.search("2 of 4 CPUs.* 1 .*free.*next", queue.get("second").why)
    assert re.search("1 of 4 CPUs.* 1 .*free.* 1 run ", queue.get("third").why)
    engines.ended("first", "done")
    cluster.look(2.0)
    assert engines.started[2:] == ["second", "third"]


def test_waiting_reasons_are_written_together(queue: Queue) -> None:
    cluster = Cluster(queue)
    cluster.look(0.0)  # a new leader reads the recent usage
    for number in range(20):
        queue.add(entry(str(number), 4))
    transactions = list[object]()
    event.listen(queue.engine, "commit", transactions.append)
    cluster.look(1.0)
    assert len(transactions) < 10
    assert re.search("4 of 4 CPUs.* 0 .*free.* 18 runs", queue.get("19").why)


def test_a_run_waiting_for_one_gpu_type_does_not_block_other_types(queue: Queue) -> None:
    cluster = Cluster(queue, {"CPU": 1, "GPU H100": 2, "GPU A100": 4}, policy="fifo")
    engines = cluster.engines
    for run, size, kind in (
        ("first", 2, "GPU H100"),
        ("waits", 1, "GPU H100"),
        ("wide", 3, "GPU"),
        ("small", 1, "GPU"),
        ("next", 1, "GPU"),
    ):
        queue.add(entry(run, size, kind))
    cluster.look(1.0)
    assert engines.started == ["first", "wide", "small"]
    assert [queue.get(run).part for run in engines.started] == ["GPU H100", "GPU A100", "GPU A100"]
    assert re.search("1 of 2 H100 GPUs.* 0 .*free.*next", queue.get("waits").why)
    engines.ended("small", "done")
    cluster.look(2.0)
    assert engines.started[3:] == ["next"]
    engines.ended("first", "done")
    cluster.look(3.0)
    assert (engines.started[4:], queue.get("waits").part) == (["waits"], "GPU H100")


def test_preemptible_runs_yield_cpus_to_a_gpu_run(queue: Queue) -> None:
    cluster = Cluster(queue, {"CPU": 6, "GPU": 2})
    engines = cluster.engines
    queue.add(entry("elastic", most=9))
    queue.add(structs.replace(entry("stays", 2), preemptible=False))
    for second in range(0, 300, 10):
        cluster.look(second)
    assert engines.workers["elastic"] == 4
    queue.add(structs.replace(entry("on a GPU", kind="GPU"), cpus=0.5, cpus_each=2.0))
    for second in range(300, 330, 10):
        cluster.look(second)
    assert (engines.workers, engines.stop_requested) == ({"elastic": 1, "stays": 1, "on a GPU": 1}, set())
    queue.add(structs.replace(entry("on all GPUs", kind="GPU"), cpus_each=3.0))
    for second in range(330, 360, 10):
        cluster.look(second)
    assert engines.stop_requested == {"elastic"}


def test_elastic_runs_shrink_to_free_a_node_for_a_multi_gpu_worker(queue: Queue) -> None:
    cluster = Cluster(queue, {"GPU": 8}, nodes=NodeSettings([make_node(name, gpu=4) for name in "ab"]))
    engines = cluster.engines
    queue.add(structs.replace(entry("elastic", kind="GPU", most=8), spec={"resources": {"placement": "spread"}}))
    for second in range(0, 100, 10):
        cluster.look(second)
    assert engines.workers["elastic"] == 8
    queue.add(entry("wide", 4, "GPU"))
    history = []
    for second in range(100, 105):
        cluster.look(second)
        history.append(engines.workers["elastic"])
    assert [workers for workers, _ in groupby(history)] == [4], "the run loses only the workers on that node"
    assert {*engines.grants["wide"].nodes}.isdisjoint(engines.grants["elastic"].nodes)
    assert not queue.get("wide").why


def test_a_quota_spans_all_node_pools(queue: Queue) -> None:
    cluster = Cluster(queue, {"GPU H100": 2, "GPU A100": 2}, Limits(quotas={"ann": 3}))
    for number in range(4):
        queue.add(structs.replace(entry(f"r-{number}", kind="GPU"), account="ann"))
    for now_s in (1.0, 2.0):
        cluster.look(now_s)
        assert len(cluster.engines.started) == 3


def test_a_run_that_needs_a_nonexistent_resource_is_rejected(queue: Queue) -> None:
    capacity = {"CPU": 2, "GPU": 0}
    cluster = Cluster(queue, capacity)
    queue.add(entry("on a GPU", 1, "GPU"))
    cluster.look(1.0)
    assert re.search("1 GPU.* none", queue.get("on a GPU").why)
    queue.add(entry("there already", 1, "GPU"))
    queue.change("there already", status=Status.RUNNING)
    del capacity["GPU"]
    cluster.look(2.0)
    assert queue.get("there already").status is Status.RUNNING, "the previous controller recorded nodes"
    refused = queue.get("on a GPU")
    assert refused.status == "failed"
    assert re.search("needs GPUs.* none", refused.why)


def test_a_run_is_stopped_when_capacity_shrinks_and_resumed_when_it_returns(queue: Queue) -> None:
    capacity = {"CPU": 4}
    cluster = Cluster(queue, capacity)
    engines = cluster.engines
    queue.add(entry("wide", 4))
    queue.add(entry("small", 2))
    cluster.look(1.0)
    capacity["CPU"] = 2
    cluster.look(2.0)
    assert engines.stop_requested == {"wide"}
    engines.ended("wide", "interrupted")
    cluster.look(3.0)
    assert {*engines.running} == {"small"}
    assert re.search("4 CPUs.* 2$", queue.get("wide").why)
    capacity["CPU"] = 6
    cluster.look(4.0)
    assert {*engines.running} == {"small", "wide"}


def test_a_run_whose_engine_died_with_its_nodes_does_not_block_others(queue: Queue) -> None:
    capacity = {"CPU": 4}
    cluster = Cluster(queue, capacity)
    queue.add(entry("wide", 4))
    queue.add(entry("small", 2))
    cluster.look(1.0)
    cluster.engines.ended("wide", "")
    capacity["CPU"] = 2
    cluster.look(2.0)
    assert {*cluster.engines.running} == {"small"}


def test_autoscaling_is_requested_only_for_waiting_runs_and_within_its_limits(queue: Queue) -> None:
    capacity, requests = {"CPU": 2, "GPU H100": 0}, []
    growth = Autoscaling({"CPU": 4, "GPU H100": 4}, lambda gangs: requests.append(gangs) or {})
    cluster = Cluster(queue, capacity, growth=growth)
    for run, size, kind in (
        ("runs", 2, "CPU"),
        ("waits", 2, "CPU"),
        ("too much", 2, "CPU"),
        ("on GPUs", 3, "GPU H100"),
    ):
        queue.add(entry(run, size, kind))
    for now_s in (1.0, 2.0, 3.0):
        cluster.look(now_s)
    gpus = ResourceRequest(0.0, 3, {GPU_TYPE: "H100"})
    assert requests == [{"waits": [ResourceRequest(2)], "on GPUs": [gpus]}] * 3
    assert re.search("3 H100 GPUs.* none", queue.get("on GPUs").why)
    capacity["GPU H100"] = 4
    cluster.look(4.0)
    assert "on GPUs" in cluster.engines.running
    assert requests[-1] == {"waits": [ResourceRequest(2)]}, "a run that has started states its own demand"
    cluster.look(10.0)
    cluster.look(11.0)
    queue.set_desired_state("too much", DesiredState.CANCEL, 11.5)
    cluster.engines.ended("runs", "done")
    for now_s in (12.0, 13.0, 20.0, 21.0):
        cluster.look(now_s)
    assert requests[-1] == {}


def test_autoscaling_requests_a_node_for_each_host_of_a_worker(queue: Queue) -> None:
    requests = []
    cluster = Cluster(queue, {"GPU": 0}, growth=Autoscaling({"GPU": 16}, lambda gangs: requests.append(gangs) or {}))
    queue.add(structs.replace(entry("run", 16, "GPU"), hosts=2, cpus=0.5, cpus_each=24, memory_each=100))
    cluster.look(1.0)
    assert requests == [{"run": [ResourceRequest(0.5), *[ResourceRequest(12, 8, {}, 50)] * 2]}]


def test_a_run_waits_for_a_node_that_is_large_enough_and_starts_in_its_pool(queue: Queue) -> None:
    capacity, nodes, requests = {"GPU T4": 4}, [ResourceRequest(4, 4, {GPU_TYPE: "T4"})], []
    states = [make_node("small", 4, 4, labels={GPU_TYPE: "T4"})]
    growth = Autoscaling(UNLIMITED, lambda gangs: requests.append(gangs) or {}, nodes)
    cluster = Cluster(queue, capacity, growth=growth, nodes=NodeSettings(states))
    queue.add(structs.replace(entry("run", 1, "GPU"), cpus_each=12))
    cluster.look(1.0)
    assert (queue.get("run").status, requests) == (Status.WAITING, [{"run": [ResourceRequest(12, 1)]}])
    capacity["GPU A100"] = 1
    nodes.append(ResourceRequest(16, 1, {GPU_TYPE: "A100"}))
    states.append(make_node("large", 16, 1, labels={GPU_TYPE: "A100"}))
    cluster.look(2.0)
    assert (queue.get("run").status, queue.get("run").part) == (Status.RUNNING, "GPU A100")


def test_a_run_that_would_fit_only_across_two_pools_asks_one_to_grow(queue: Queue) -> None:
    requests = []
    cluster = Cluster(
        queue, {"GPU T4": 2, "GPU A100": 3}, growth=Autoscaling(UNLIMITED, lambda gangs: requests.append(gangs) or {})
    )
    queue.add(structs.replace(entry("run", 1, "GPU"), least=4, most=4))
    cluster.look(1.0)
    assert requests == [{"run": [ResourceRequest(0, 1, {GPU_TYPE: "A100"})] * 4}]


def test_other_jobs_resources_count_as_taken_but_preempt_nothing(queue: Queue) -> None:
    cluster = Cluster(queue, {"GPU": 2}, taken=(taken := {"GPU": 1}))
    queue.add(entry("large", 2, "GPU"))
    queue.add(entry("small", 1, "GPU"))
    cluster.look(1.0)
    taken["GPU"] = 2  # as if the run's own reservation were miscounted
    cluster.look(2 * HOUR_S)
    assert [queue.get(run).status for run in ("large", "small")] == [Status.WAITING, Status.RUNNING]
    assert queue.get("large").served_s == 0
    cluster.engines.ended("small", "done")
    taken["GPU"] = 0
    cluster.look(3 * HOUR_S)
    assert "large" in cluster.engines.running


def test_a_higher_priority_preempts_lower_ones_which_resume_afterwards(queue: Queue) -> None:
    cluster = Cluster(queue)
    engines = cluster.engines
    for run, priority in (("low", 0), ("lowest", -1), ("first", 0)):
        queue.add(structs.replace(entry(run), priority=priority))
    queue.add(structs.replace(entry("kept"), priority=-1, preemptible=False))
    cluster.look(1.0)
    queue.add(structs.replace(entry("urgent", 2), priority=1))
    cluster.look(100.0)
    assert engines.stop_requested == {"first", "lowest"}
    assert re.search("2 of 4 CPUs.* 0 .*free.*release", queue.get("urgent").why)
    for run in ("first", "lowest"):
        cluster.look(101.0)
        assert "urgent" not in engines.running
        engines.ended(run, "interrupted")
    cluster.look(102.0)
    assert "urgent" in engines.running
    assert len(engines.stop_requested) == 2, "no other run was preempted meanwhile"
    assert [queue.get(run).status for run in ("first", "lowest")] == ["waiting", "waiting"]
    engines.ended("urgent", "done")
    cluster.look(103.0)
    assert {*engines.running} == {"low", "kept", "first", "lowest"}
    assert [queue.get(run).evictions for run in ("low", "first")] == [0, 1]
    assert queue.get("first").waited_s == 3.0, "1 s before its first start, plus the time since its engine ended"


def test_a_slow_starting_run_is_not_preempted_by_an_equal_before_it_makes_progress(queue: Queue) -> None:
    cluster = Cluster(queue, {"CPU": 2})
    engines = cluster.engines
    engines.unplaced.add("large")
    queue.add(entry("large", 2))
    cluster.look(1.0)
    queue.add(structs.replace(entry("entitled"), account="ben"))
    for now_s in range(120, 1200, 120):
        cluster.look(now_s)
    engines.unplaced.clear()
    for now_s in (1200, 1300, HOUR_S):
        cluster.look(now_s)
    assert not engines.stop_requested
    cluster.look(3 * HOUR_S)
    assert engines.stop_requested == {"large"}, "15 minutes and 5 % of its work now cover the 20 minutes of its start"


def test_a_paused_run_blocks_no_others_and_resumes_on_request(queue: Queue) -> None:
    cluster = Cluster(queue, {"CPU": 1})
    engines = cluster.engines
    for run in ("running", "next"):
        queue.add(entry(run))
    cluster.look(1.0)
    queue.change("running", wish=DesiredState.PAUSE)
    cluster.look(2.0)
    engines.ended("running", "interrupted")
    cluster.look(3.0)
    assert [queue.get(run).status for run in ("running", "next")] == [Status.PAUSED, Status.RUNNING]
    queue.change("running", wish=DesiredState.RUN)
    cluster.look(4.0)
    assert queue.get("running").status is Status.WAITING
    engines.ended("next", "done")
    cluster.look(5.0)
    assert engines.started == ["running", "next", "running"]


def test_users_alternate_by_weight_regardless_of_their_number_of_runs(queue: Queue) -> None:
    cluster = Cluster(queue, {"CPU": 5}, Limits({"ann": 3.0}))
    for user, runs in (("ann", 9), ("ben", 3), ("eve", 3)):
        for number in range(runs):
            queue.add(structs.replace(entry(f"{user}-{number}"), account=user))
    cluster.look(1.0)
    assert sorted(cluster.engines.started) == ["ann-0", "ann-1", "ann-2", "ben-0", "eve-0"]
    assert re.search("1 of 5 CPUs.* 0 .*free.* 2 runs", queue.get("eve-1").why)


def test_quotas_hold_even_on_an_idle_cluster(queue: Queue) -> None:
    cluster = Cluster(queue, {"CPU": 9}, Limits(quotas={"ann": 4}))
    for run, size, most in (("elastic", 1, 9), ("small", 2, 1), ("large", 2, 1)):
        queue.add(structs.replace(entry(run, size, most=most), account="ann"))
    for now_s in (10.0, 20.0, 30.0, 40.0):
        cluster.look(now_s)
    assert cluster.engines.workers == {"elastic": 2, "small": 1}
    assert re.search("2 CPUs.*quota.*ann.* 4 ", queue.get("large").why)


def test_a_user_over_the_hours_limit_starts_no_runs_until_the_usage_expires(queue: Queue) -> None:
    cluster = Cluster(queue, {"CPU": 2}, Limits(hours={"ann": 3}))
    for run, size in (("first", 2), ("second", 1)):
        queue.add(structs.replace(entry(run, size), account="ann"))
    cluster.look(0.0)
    cluster.engines.ended("first", "done")
    cluster.look(2 * HOUR_S)
    assert re.search("ann .* 3 CPU-hours.* 30 days", queue.get("second").why)
    queue.add(entry("of-others"))
    cluster.look(3 * HOUR_S)
    assert cluster.engines.started == ["first", "of-others"]
    cluster.look(2 * HOUR_S + MONTH_S + 1)
    assert cluster.engines.started == ["first", "of-others", "second"]


def test_a_run_may_limit_its_waiting_time(queue: Queue) -> None:
    cluster = Cluster(queue, {"CPU": 1})
    impatient = {"schedule": {"max_wait_h": 1}}
    queue.add(entry("long"))
    queue.add(structs.replace(entry("impatient"), spec=impatient))
    cluster.look(HOUR_S - 1)
    assert queue.get("impatient").status is Status.WAITING
    cluster.look(HOUR_S + 1)
    assert queue.get("impatient").status is Status.FAILED
    assert re.search("max_wait_h.* 1 of 1 CPUs", queue.get("impatient").why)
    queue.set_desired_state("impatient", DesiredState.RUN, HOUR_S + 2)
    cluster.look(2 * HOUR_S)
    assert queue.get("impatient").status is Status.WAITING


@pytest.mark.parametrize("requeue", [True, False])
@pytest.mark.parametrize(
    ("event", "outcome"), [("preempted", "interrupted"), ("preempted", ""), ("signal", "interrupted"), ("died", "")]
)
@pytest.mark.slow
def test_a_run_without_requeue_starts_again_only_by_hand(queue: Queue, requeue: bool, event: str, outcome: str) -> None:
    cluster = Cluster(queue)
    queue.add(structs.replace(entry("low", 4), spec={"schedule": {"requeue": requeue}}))
    cluster.look(1.0)
    if event == "preempted":
        queue.add(structs.replace(entry("urgent", 4), priority=5))
        cluster.look(HOUR_S)
        assert cluster.engines.stop_requested == {"low"}
    cluster.engines.ended("low", outcome)
    cluster.look(HOUR_S + 1)
    if event == "preempted":
        cluster.engines.ended("urgent", "done")
    cluster.look(2 * HOUR_S)
    low = queue.get("low")
    if requeue:
        assert (low.status, cluster.engines.started.count("low")) == ("running", 2)
        return
    assert (low.status, cluster.engines.started.count("low")) == ("failed", 1)
    assert all(word in low.why for word in (event, "schedule.requeue"))
    queue.set_desired_state("low", DesiredState.RUN, 2 * HOUR_S)
    cluster.look(2 * HOUR_S + 1)
    assert cluster.engines.started.count("low") == 2


def test_a_run_without_requeue_that_its_user_resumes_while_it_stops_starts_again(queue: Queue) -> None:
    cluster = Cluster(queue)
    queue.add(structs.replace(entry("a"), spec={"schedule": {"requeue": False}}))
    cluster.look(1.0)
    for now_s, wish in ((2.0, DesiredState.PAUSE), (3.0, DesiredState.RUN)):
        queue.set_desired_state("a", wish, now_s)
        cluster.look(now_s)
    cluster.engines.ended("a", "interrupted")
    cluster.look(4.0)
    assert cluster.engines.started == ["a", "a"]

"""When nodes are checked and what the results mean, on simulated engines."""

from unittest.mock import Mock

import msgspec
import pytest

from ripieno.cluster.check_processes import CheckResult
from ripieno.cluster.launchers import ResourceRequest, node_check
from ripieno.cluster.launchers.node_check import CheckRequest, NodeCheck, NodeReport
from ripieno.orchestrator.controller.node_check_scheduling import GATHER_S, OCCUPIED_S, PAUSE_S
from ripieno.orchestrator.controller.node_table import load_nodes
from ripieno.orchestrator.controller.scheduling.node_health import RECHECK_S, Health, update_cordons
from ripieno.protos import controller_pb2 as pb
from tests.controller.test_node_health import Checks, fail, list_states, read_notifications, start
from tests.controller.test_node_placement import NodeCluster

PASSED = NodeReport()
NO_CUDA = NodeReport(probe=CheckResult("error 802"))
HOT = NodeReport(command=CheckResult("too hot"))


@pytest.mark.parametrize("report", [NO_CUDA, HOT])
def test_a_node_that_joins_gets_no_work_until_its_check_passes(controlled, report):
    controlled.client.set_policy({"webhooks": {"operators": {"url": "http://127.0.0.1:9", "nodes": True}}})
    cluster = NodeCluster(controlled.queue, 1, 2, checks=(checks := Checks(manual=True)))
    start(cluster, "run")
    assert not cluster.places
    checks.report(cluster, a=report)
    cluster.settle(10 * GATHER_S)
    assert not cluster.places
    checks.report(cluster, b=PASSED)
    assert (list_states(cluster), cluster.places) == ({"a": "cordoned"}, {"run": "b"})
    assert [body["node"] for _, body in read_notifications(controlled.queue)] == ["a"]
    cluster.settle(RECHECK_S)
    for _ in range(2):
        checks.report(cluster, a=PASSED)
    assert not list_states(cluster)


def test_a_probe_that_fails_on_every_node_cordons_none_and_leaves_the_operators_check_in_force(queue):
    cluster = NodeCluster(queue, 1, 1, 1, checks=(checks := Checks(manual=True)))
    cluster.settle()
    for name in "abc":
        checks.report(cluster, **{name: NO_CUDA})
        cluster.settle(GATHER_S)
        assert "cordoned" not in list_states(cluster).values()
    start(cluster, "run")
    assert cluster.engines.grants["run"].ignores_probe
    fail(cluster, "run", "probe")
    assert not list_states(cluster)
    assert "error 802" in load_nodes(queue)["a"].status.reason
    cluster.settle(RECHECK_S)
    checks.report(cluster, a=NO_CUDA, b=NO_CUDA._replace(command=HOT.command), c=NO_CUDA)
    assert list_states(cluster) == {"b": "cordoned"}


def test_a_node_that_was_busy_shows_later_that_the_probe_fails_everywhere(queue):
    cluster = NodeCluster(queue, 1, 1, checks=(checks := Checks(manual=True)))
    idle = cluster.nodes[1]
    cluster.nodes[1] = idle._replace(taken=ResourceRequest(0, 1))
    cluster.settle()
    checks.report(cluster, a=NO_CUDA, b=PASSED)
    assert list_states(cluster) == {"a": "cordoned"}
    cluster.nodes[1] = idle
    cluster.settle(PAUSE_S)
    assert (checks.requests[-1].name, checks.requests[-1].free_gpus) == ("b", 1)
    checks.report(cluster, b=NO_CUDA)
    checks.report(cluster, a=NO_CUDA)
    assert not list_states(cluster)


@pytest.mark.parametrize("answers", [[OSError("no answer")], [TimeoutError(), (CheckResult(), [])]])
def test_a_probe_that_did_not_compute_neither_passes_nor_hides_the_other_results(monkeypatch, answers):
    inspected = HOT._replace(occupied=["1"])
    monkeypatch.setattr(node_check, "call_on_node", Mock(side_effect=[(inspected, True), *answers]))
    report = NodeCheck("false", 5).check_with_ray(CheckRequest("a", "a", True, 2, ["1"]))
    assert report.probe.problem
    assert report._replace(probe=CheckResult()) == inspected


def test_a_gpu_that_cannot_compute_is_not_cleared_by_its_driver(queue):
    cluster = NodeCluster(queue, 2, checks=(checks := Checks(manual=True)))
    cluster.settle()
    checks.report(cluster, a=NodeReport(probe=CheckResult("a wrong product")))
    for taken, states in ((1, {"a": "suspect"}), (0, {})):
        cluster.nodes[0] = cluster.nodes[0]._replace(taken=ResourceRequest(0, taken))
        cluster.settle(RECHECK_S)
        checks.report(cluster, a=PASSED)
        assert list_states(cluster) == states


def test_a_probe_that_hangs_delays_only_its_own_node(queue):
    cluster = NodeCluster(queue, 1, 1, checks=(checks := Checks(manual=True)))
    cluster.settle()
    checks.report(cluster, b=PASSED)
    cluster.settle(GATHER_S)
    assert list_states(cluster) == {"a": "checking"}
    checks.report(cluster, a=NodeReport(probe=CheckResult(problem="it hung")))
    assert not list_states(cluster)


@pytest.mark.parametrize(("outcome", "free_gpus"), [("probe", 2), ("device", 0)])
def test_the_probe_gets_only_gpus_that_no_run_holds_or_may_get(queue, outcome, free_gpus):
    cluster = NodeCluster(queue, 4, 8, checks=(checks := Checks()))
    start(cluster, "run")
    assert [request.free_gpus for request in checks.requests] == [4, 8]
    cluster.nodes[0] = cluster.nodes[0]._replace(held={"run": ResourceRequest(0, 1)}, taken=ResourceRequest(0, 0.5))
    fail(cluster, "run", outcome)
    cluster.settle(PAUSE_S)
    assert [(request.name, request.free_gpus) for request in checks.requests[2:]] == [("a", free_gpus)]


def test_failures_share_checks_at_a_bounded_rate_and_get_no_result_from_before_them(queue):
    cluster = NodeCluster(queue, 1, 2, checks=(checks := Checks()))
    start(cluster, "run")

    def ask(*keys, after_s=0.0):
        cluster.now_s += after_s
        for _ in range(2):
            cluster.now_s += 1
            cluster.report("run", awaited_checks=dict.fromkeys(keys, "a"))
            cluster._controller.reconcile(cluster.now_s)
        return cluster.heartbeats.check_answers

    assert ask("first", "second", after_s=PAUSE_S) == {}
    assert ask("first", "second", "late") == {}
    checks.started["a"].set_result(PASSED)
    assert ask("first", "second", "late") == {"first": "", "second": ""}
    assert len(checks.requests) == 3
    assert ask("late", after_s=PAUSE_S) == {}
    checks.started["a"].set_result(HOT)
    assert ask("late") == {"late": "too hot"}


def test_an_occupied_gpu_is_not_free_and_its_node_stays_in_service(queue):
    cluster = NodeCluster(queue, 2, checks=(checks := Checks()))
    start(cluster, "first")
    cluster.report("first", attempts=[pb.NodeAttempt(outcome="occupied", node_id="a", gpus="1")])
    start(cluster, "second")
    assert (cluster.places, list_states(cluster)) == ({"first": "a"}, {})
    assert "memory" in queue.get("second").why
    cluster.settle(OCCUPIED_S)
    assert checks.requests[-1].is_memory_only
    checks.report(cluster, a=PASSED)
    assert cluster.places == {"first": "a", "second": "a"}


@pytest.mark.parametrize(
    "stored",
    [
        {"check_failure": "Xid 48", "check_due_s": 5.0},
        {
            "faults": [
                {"at_s": 1, "kind": "hardware", "run": "r", "work": "command", "verdict": "confirmed", "judged_s": 2}
            ]
        },
    ],
)
def test_a_cordon_that_release_0_4_stored_goes_on(stored):
    health = msgspec.convert({**stored, "cordon": "a reason"}, Health)
    for _ in range(2):
        update_cordons([health, Health()], 10.0)
        assert health.cordon
        health.record_check(10.0, {"command": ("", "it hung")})

"""Engines that exit before their run's work has begun, on simulated nodes."""

import signal
import sys

import pytest

from ripieno.cluster.launchers.node_grant import PendingStarts
from ripieno.cluster.launchers.ray_queries import keep_sigterm_handler
from ripieno.orchestrator.cli.interrupt_handling import Interrupts
from ripieno.orchestrator.controller.engine_processes import EngineExit
from ripieno.orchestrator.controller.run_transitions import MAX_FAILED_STARTS, MAX_STOPPED_STARTS
from ripieno.orchestrator.controller.scheduling.node_health import CORDON_S, HOUR_S
from ripieno.orchestrator.runs.client.run_status import DesiredState
from ripieno.orchestrator.runtime.workers.start_report import BEGUN, StartReport
from ripieno.protos import controller_pb2 as pb
from tests.controller.test_node_health import finish, list_states, start
from tests.controller.test_node_placement import COMMAND, NodeCluster

ONCE = {**COMMAND, "schedule": {"requeue": False}}
OUTCOMES = ["failed", "interrupted", ""]


def end_engine(cluster, outcome, report):
    cluster.engines.ended("run", outcome)
    cluster.engines.ends["run"] = EngineExit(outcome, "an error", report)
    cluster.settle(passes=2)


def time_out(cluster):
    node = cluster.places["run"]
    end_engine(cluster, "interrupted", StartReport(failure="no worker", node_ids=(node,)))
    return node


def report_start(cluster):
    cluster.report("run", attempts=[pb.NodeAttempt(outcome="success", work="start", node_id=cluster.places["run"])])
    cluster.settle()


@pytest.mark.parametrize("outcome", OUTCOMES)
@pytest.mark.parametrize(("wish", "status"), [(DesiredState.CANCEL, "cancelled"), (DesiredState.PAUSE, "paused")])
def test_a_users_stop_counts_however_the_engine_exits(queue, outcome, wish, status):
    cluster = NodeCluster(queue, 1)
    start(cluster, "run")
    queue.set_desired_state("run", wish, cluster.now_s)
    end_engine(cluster, outcome, StartReport())
    assert queue.get("run").status == status


@pytest.mark.parametrize("outcome", OUTCOMES)
@pytest.mark.parametrize("has_begun", [False, True])
def test_a_preempted_run_that_may_start_only_once_is_requeued_unless_it_has_begun(queue, outcome, has_begun):
    cluster = NodeCluster(queue, 1)
    start(cluster, "run", spec=ONCE, retries=0)
    cluster.submit("urgent", priority=5)
    cluster.look(cluster.now_s + HOUR_S)
    assert queue.get("run").status == "stopping"
    end_engine(cluster, outcome, StartReport(has_begun))
    assert queue.get("run").status == ("failed" if has_begun else "waiting")


def test_a_rejected_run_fails_at_once(queue):
    cluster = NodeCluster(queue, 1)
    start(cluster, "run")
    end_engine(cluster, "failed", StartReport())
    assert (queue.get("run").status, queue.get("run").why) == ("failed", "an error")


def test_a_run_waits_for_a_busy_node_rather_than_return_to_one_that_starts_nothing(queue):
    cluster = NodeCluster(queue, 1, 1)
    start(cluster, "busy")
    start(cluster, "run", spec=ONCE, retries=0)
    node = time_out(cluster)
    assert list_states(cluster) == {node: "cordoned"}
    for seconds in (CORDON_S, 6 * HOUR_S):
        cluster.settle(seconds)
        assert (list_states(cluster), queue.get("run").status) == ({node: "suspect"}, "waiting")
    finish(cluster, "busy")
    assert cluster.places["run"] != node


def test_a_later_start_on_the_same_node_clears_it(queue):
    cluster = NodeCluster(queue, 1)
    start(cluster, "run")
    time_out(cluster)
    assert list_states(cluster) == {"a": "suspect"}
    report_start(cluster)
    assert list_states(cluster) == {}


def test_a_run_that_starts_nowhere_fails_and_leaves_the_nodes_in_service(queue):
    cluster = NodeCluster(queue, 1, 1, 1)
    start(cluster, "run")
    for _ in range(2):
        nodes = [time_out(cluster) for _ in range(MAX_FAILED_STARTS)]
        assert (queue.get("run").status, list_states(cluster)) == ("failed", {})
        assert f" {nodes[-1]}, no worker" in queue.get("run").why
        queue.set_desired_state("run", DesiredState.RUN, cluster.now_s)
        cluster.settle()


def test_only_consecutive_stops_are_limited(queue):
    cluster = NodeCluster(queue, 1)
    start(cluster, "run")
    for report in [StartReport(), BEGUN, *[StartReport()] * MAX_STOPPED_STARTS]:
        assert queue.get("run").status == "running"
        end_engine(cluster, "interrupted", report)
    assert (queue.get("run").status, list_states(cluster)) == ("failed", {})


def test_of_a_workers_hosts_only_those_without_an_actor_are_blamed():
    starts = PendingStarts()
    starts.add("worker", ["a", "b"])
    starts.note_actors("worker", ["a"])
    assert (starts.find_overdue(HOUR_S), starts.find_overdue(0)) == ({}, {"worker": {"b"}})


def test_a_signal_that_rays_handler_takes_reaches_the_engines():
    def connect():
        with keep_sigterm_handler():
            signal.signal(signal.SIGTERM, lambda number, _: sys.exit(number))
            signal.raise_signal(signal.SIGTERM)

    with Interrupts() as stop:
        with pytest.raises(SystemExit):
            connect()
        assert stop()

"""A run that only saves its results holds no GPU, on simulated engines."""

import pytest

from ripieno.orchestrator.controller.usage_and_quotas import Limits, sum_usage_h
from ripieno.protos import controller_pb2 as pb
from tests.controller.test_attached_runs import Script, cluster, make_search
from tests.controller.test_controller import HOUR_S
from tests.controller.test_node_placement import COMMAND, NodeCluster

__all__ = ["cluster"]


def start_saving(queue, outcome="done"):
    """Return a cluster with one GPU, on which `first` has worked for an hour."""
    cluster = NodeCluster(queue, 1, policy="fifo", limits=Limits(quotas={"": 1}))
    cluster.submit("first", spec={**COMMAND, "schedule": {"max_run_h": 1.5}})
    cluster.submit("dependant", after=("first",), is_blocked=True)
    cluster.submit("next")
    cluster.look(1.0)
    cluster.report("first", work_outcome=outcome)
    cluster.look(1.0 + HOUR_S)
    return cluster


@pytest.mark.parametrize("outcome", ["done", "failed"])
def test_the_next_run_gets_the_gpu_and_a_long_upload_is_free_through_a_failover(queue, outcome):
    engines = start_saving(queue, outcome).engines
    assert engines.started == ["first", "next"]
    successor = NodeCluster(queue, 1, engines=engines)
    successor.look(1.0 + 2 * HOUR_S)
    assert not engines.stop_requested
    assert [entry.run for entry in queue.list_allocated()] == ["next"]
    assert sum(sum_usage_h(queue, queue.list_allocated(), 0.0, successor.now_s).values()) == pytest.approx(2)
    assert queue.get("first").status == "running"
    assert queue.get("dependant").is_blocked
    engines.ended("first", outcome)
    successor.settle()
    assert (queue.get("first").status, queue.get("first").served_s) == (outcome, HOUR_S)


def test_an_engine_that_dies_while_saving_waits_for_a_gpu_and_has_lost_nothing(queue):
    cluster = start_saving(queue)
    cluster.engines.ended("first", "")
    cluster.settle()
    cluster.settle(100)
    first = queue.get("first")
    assert (first.status, first.served_s, first.ledger.lost) == ("waiting", HOUR_S, 0)
    assert [*cluster.places] == ["next"]
    cluster.engines.ended("next", "done")
    cluster.settle()
    assert [*cluster.places] == ["first"]
    assert queue.get("first").workers == 1


def test_an_urgent_run_does_not_wait_for_the_upload_of_its_victim(queue):
    cluster = NodeCluster(queue, 1)
    cluster.submit("victim")
    cluster.look(1.0)
    cluster.submit("urgent", priority=5)
    cluster.look(100.0)
    assert cluster.engines.started == ["victim"]
    cluster.report("victim", work_outcome="interrupted")
    cluster.look(101.0)
    assert cluster.engines.started == ["victim", "urgent"]
    cluster.settle(60)
    victim = queue.get("victim")
    assert (victim.status, victim.served_s, victim.ledger.lost) == ("waiting", 100, 100)


def test_a_scripts_search_releases_its_gpus_and_gets_them_again_after_a_restart(cluster):
    script = Script(cluster)
    run = script.attach(make_search()).run
    cluster.settle()
    script.beat(run, progress=pb.Progress(workers=4, work_outcome="done"))
    cluster.settle()
    assert [entry.run for entry in cluster.queue.list_allocated()] == ["script"]
    script.attach(make_search())
    assert script.beat(run, holds_nothing=True).workers == 0
    cluster.settle()
    assert script.beat(run).workers == 4

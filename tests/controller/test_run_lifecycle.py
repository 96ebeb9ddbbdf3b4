"""Cancellation, engine deaths and resubmission, on simulated engines."""

from __future__ import annotations

import re

import pytest
from msgspec import structs

from ripieno.orchestrator.controller.heartbeats import Heartbeats
from ripieno.orchestrator.controller.run_queue import NameTaken, Queue
from ripieno.orchestrator.controller.run_scheduling_pass import Controller
from ripieno.orchestrator.controller.scheduling import POLICIES
from ripieno.orchestrator.runs.client.run_status import DesiredState, Status
from tests.controller.test_controller import CAPACITY, Cluster, entry
from tests.support.virtual_engines import VirtualEngines


def test_a_cancelled_run_is_signaled_once_and_keeps_its_resources_until_it_ends(queue: Queue) -> None:
    cluster = Cluster(queue, {"CPU": 1})
    engines = cluster.engines
    for run in ("running", "waiting", "next"):
        queue.add(entry(run))
    cluster.look(1.0)
    queue.change("running", wish=DesiredState.CANCEL)
    queue.change("waiting", wish=DesiredState.CANCEL)
    for now_s in (2.0, 3.0):
        cluster.look(now_s)
        assert (engines.stop_requested, engines.started) == ({"running"}, ["running"])
    engines.ended("running", "interrupted")
    cluster.look(4.0)
    assert [queue.get(run).status for run in ("running", "waiting", "next")] == [
        Status.CANCELLED,
        Status.CANCELLED,
        Status.RUNNING,
    ]


def test_an_engine_that_signals_cannot_reach_is_stopped_by_heartbeat(queue: Queue) -> None:
    engines, heartbeats = VirtualEngines(), Heartbeats()
    queue.add(entry("elsewhere"))
    Controller(queue, engines, heartbeats, CAPACITY, POLICIES["fifo"]()).reconcile(0.0)
    queue.set_desired_state("elsewhere", DesiredState.PAUSE, 1.0)
    for second in (1, 2):  # by a controller that has just taken over
        Controller(queue, engines, heartbeats := Heartbeats(), CAPACITY, POLICIES["fifo"]()).reconcile(second)
    assert heartbeats.stopped("elsewhere")
    engines.ended("elsewhere", "interrupted")
    queue.set_desired_state("elsewhere", DesiredState.RUN, 3.0)
    controller = Controller(queue, engines, heartbeats, CAPACITY, POLICIES["fifo"]())
    for second in (3, 4):
        controller.reconcile(second)
    assert (queue.get("elsewhere").status, heartbeats.stopped("elsewhere")) == ("running", False)


def test_an_engine_that_keeps_dying_is_given_up_with_its_last_error(queue: Queue) -> None:
    cluster = Cluster(queue)
    engines = cluster.engines
    queue.add(entry("broken", 4))
    queue.add(entry("next"))
    for now_s in (10.0, 30.0, 50.0):
        cluster.look(now_s)
        assert engines.started[-1] == "broken", "it keeps its place"
        engines.ended("broken", "")
        cluster.look(now_s + 1)
    assert engines.started == [*["broken"] * 3, "next"]
    over = queue.get("broken")
    assert over.status == "failed"
    assert re.search("3 times.*so it is with broken$", over.why)


def test_a_run_whose_engine_is_lost_with_the_cluster_resumes_when_it_returns(queue: Queue) -> None:
    cluster = Cluster(queue)
    engines = cluster.engines
    queue.add(entry("run"))
    cluster.look(1.0)
    engines.ended("run", "")
    engines.outage_reason = "the cluster does not answer"
    queue.add(entry("next"))
    for now_s in range(2, 100):
        cluster.look(now_s)
    assert (engines.started, queue.get("next").why) == (["run"], "the cluster does not answer")
    engines.outage_reason = ""
    cluster.look(100.0)
    cluster.look(110.0)
    assert (engines.started[1:], queue.get("run").deaths) == (["next", "run"], 1)


def test_infrequent_engine_deaths_do_not_exhaust_the_retries(queue: Queue) -> None:
    cluster = Cluster(queue)
    queue.add(entry("long"))
    for day in range(1, 9):
        cluster.look(day * 86400.0)
        cluster.engines.ended("long", "")
        cluster.look(day * 86400.0 + 3600.0)
        assert queue.get("long").status == "waiting"


def test_resubmitting_a_run_resumes_it_unless_it_is_done(queue: Queue) -> None:
    cluster = Cluster(queue)
    engines = cluster.engines
    for outcome in ("failed", "done"):
        for _ in range(2):
            queue.add(entry("run"))
            cluster.look(1.0)
        engines.ended("run", outcome)
        cluster.look(2.0)
    queue.add(entry("run"))
    cluster.look(3.0)
    assert (engines.started, queue.get("run").status) == (["run", "run"], "done")
    with pytest.raises(NameTaken):
        queue.add(structs.replace(entry("run"), spec={}))


def test_a_run_without_retries_fails_at_once_and_resumes_on_request(queue: Queue) -> None:
    cluster = Cluster(queue)
    queue.add(structs.replace(entry("run"), retries=0))
    cluster.look(1.0)
    cluster.engines.ended("run", "")
    cluster.look(2.0)
    failed = queue.get("run")
    assert (failed.status, "died once" in failed.why) == ("failed", True)
    queue.set_desired_state("run", DesiredState.RUN, 2.5)
    cluster.look(3.0)
    assert queue.get("run").status == "running"

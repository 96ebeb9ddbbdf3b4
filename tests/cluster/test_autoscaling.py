"""The controller scales a cluster up for waiting runs, through Ray's real autoscalers."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from ripieno.cluster.launchers.ray_demand import Demand
from ripieno.orchestrator.controller.autoscaling import Autoscaling
from ripieno.orchestrator.controller.cluster_capacity import watch_cluster_capacity
from ripieno.orchestrator.controller.heartbeats import Heartbeats
from ripieno.orchestrator.controller.main_loop import RECONCILE_S
from ripieno.orchestrator.controller.node_monitor import NodeSettings
from ripieno.orchestrator.controller.run_queue import Entry, Queue
from ripieno.orchestrator.controller.run_scheduling_pass import Controller
from ripieno.orchestrator.controller.scheduling import POLICIES
from tests.support.autoscaling_cluster import autoscaling_cluster, node_type
from tests.support.remote_worker import wait_until
from tests.support.virtual_engines import VirtualEngines

pytestmark = pytest.mark.integration


GROWS_TO = {"GPU A100": 1}


@pytest.mark.soak
@pytest.mark.filterwarnings("ignore")  # Ray's own
@pytest.mark.parametrize("newer", [False, True], ids=["older", "newer"])
def test_a_node_is_added_for_a_waiting_run_and_removed_when_idle(tmp_path: Path, newer: bool) -> None:
    queue, engines, heartbeats = Queue(tmp_path), VirtualEngines(), Heartbeats()
    types = {name: node_type(1, 1, name, zone="a") for name in ("H100", "A100")}
    with autoscaling_cluster(types, newer=newer) as cluster:
        address = cluster.address
        watched = watch_cluster_capacity(address, GROWS_TO)
        capacity = watched.total
        controller = Controller(
            queue,
            engines,
            heartbeats,
            capacity,
            POLICIES["goodput"](),
            growth=Autoscaling(GROWS_TO, Demand(address, "test").update),
            nodes=NodeSettings(watched.states),
        )
        queue.add(Entry(run="run", spec={}, cwd="", folder="", kind="GPU A100", submitted_s=0.0))

        def is_progressing() -> bool:
            heartbeats.reconcile_requested.wait(RECONCILE_S)
            controller.reconcile(1.0)
            return "run" in engines.running

        assert not is_progressing()
        assert re.search("1 A100 GPU.* none", queue.get("run").why)
        wait_until(is_progressing, within_s=120)
        assert queue.get("run").part == "GPU A100 zone=a"
        engines.ended("run", "done")
        controller.reconcile(2.0)
        wait_until(lambda: capacity["GPU A100 zone=a"] == 0, within_s=120)

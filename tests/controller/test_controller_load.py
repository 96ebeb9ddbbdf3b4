"""Clients keep submitting while the leader's host is cut off, and runs take little memory on the controller's host."""

import subprocess
import sys

import psutil
import pytest

from benchmarks.controller_load.measure import measure_load
from benchmarks.controller_load.memory import measure_memory
from benchmarks.testbed.namespace_hosts import find_missing_requirement
from ripieno import Client
from ripieno.orchestrator.controller.engine_processes import MODULES
from ripieno.orchestrator.controller.run_queue import Queue
from tests.support.forked_command import Command
from tests.support.postgresql import find_programs
from tests.support.remote_worker import wait_until

pytestmark = pytest.mark.e2e


@pytest.mark.slow
def test_an_engine_shares_most_of_its_memory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    spec = {"command": {"args": ["sh", "-c", "touch up; sleep 300"]}, "tracking": {"enabled": False}}
    with Command("tests.support.forked_controller:main", '["--local"]', output=tmp_path / "log", folder=tmp_path):
        wait_until((tmp_path / "runs/controller/access.json").exists, 200)
        run = Client().submit(spec)
        try:
            wait_until((tmp_path / "up").exists, 200)
            engine = psutil.Process(Queue(tmp_path / "runs").get(run).pid)
            assert sum(area.private_dirty for area in engine.memory_maps()) < 60 << 20
        finally:
            Client().cancel(run)
            Client().wait(run)


@pytest.mark.soak
@pytest.mark.timeout(900)
def test_a_hundred_runs_fit_the_memory_of_the_helm_chart():
    if missing := find_missing_requirement():
        pytest.skip(missing)
    commands, tasks, _ = measure_memory(commands=4, tasks=4).rows
    assert commands["GiB for 100"] <= 8
    assert tasks["GiB for 100"] <= 8


@pytest.mark.soak
@pytest.mark.timeout(900)
def test_the_standby_takes_over_and_every_run_is_done_once():
    if missing := find_missing_requirement() or ("" if find_programs() else "PostgreSQL is not installed"):
        pytest.skip(missing)
    failover = measure_load(clients=4, runs=40).rows[-1]
    assert failover["runs lost"] == 0
    assert failover["runs started twice"] == 0
    assert failover["takeover_s"] <= 30


def test_engines_that_are_forked_from_the_controllers_server_draw_different_ray_ids_and_keys():
    """With equal object IDs, engines that connect at the same time crash in Ray's object store."""
    script = f"""
import os, ray, {", ".join(MODULES)}
from ripieno.cluster.worker_connections.self_signed_certificate import make_certificate
for _ in range(2):
    if not os.fork():
        print(ray.ObjectRef.from_random().hex(), make_certificate("engine")[0].hex(), flush=True)
        os._exit(0)
    os.wait()
"""
    lines = subprocess.check_output([sys.executable, "-c", script], text=True).splitlines()[-2:]
    assert len({word for line in lines for word in line.split()}) == 4

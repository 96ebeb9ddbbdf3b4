"""Runs and the controller on a cluster that scales from zero, is drained, and has other jobs."""

import os
import subprocess
import sys
from contextlib import contextmanager
from pathlib import Path

import pytest

from ripieno.orchestrator.engine.core.messages import EventBatch, Left
from ripieno.orchestrator.engine.journal.records import Snapshot
from ripieno.orchestrator.runs.client.controller_client import Client
from tests.support.autoscaling_cluster import autoscaling_cluster, node_type
from tests.support.forked_command import Command
from tests.support.message_assertions import Mentions
from tests.support.paced_jobs import PATIENCE_S, Machine, finish, wait_for
from tests.support.ray_cluster import start_ray_cluster
from tests.support.ray_environment import make_ray_home
from tests.support.remote_worker import wait_until
from tests.support.soak_marks import soak_only

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(600)]

RUN = ("run", "spec.json", "--name", "job")
UNTRACKED = ("--set", "tracking.enabled=false")
TYPES = {"small": node_type(2, 1, "T4"), "large": node_type(16, 1, "A100")}
SAVING_SCRIPT = """
import os, pathlib, signal, sys, time
saved = pathlib.Path(sys.argv[1], "saved-" + os.environ["RANK"])
if not saved.exists():
    signal.signal(signal.SIGTERM, lambda *_: (time.sleep(3), saved.touch(), sys.exit()))
    print("waiting for the notice")
    time.sleep(1000)
"""


@contextmanager
def start_controller(machine):
    log, entry = machine.folder / "controller.log", "tests.support.forked_controller:main"
    with Command(entry, "[]", output=log, folder=machine.folder, environment=machine.environment) as controller:
        wait_for(controller, (machine.folder / "runs/controller/access.json").exists)
        try:
            yield Client(machine.folder / "runs")
        finally:
            print(controller.read_output())


@contextmanager
def start_other_job(environment, code):
    script = (
        f"import ray, ray.autoscaler.sdk; ray.init(log_to_driver=False); {code}; print('ready', flush=True); input()"
    )
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen([sys.executable, "-c", script], env=os.environ | environment, **pipes) as job:
        try:
            assert b"ready\n" in job.stdout
            yield
        finally:
            job.kill()


@pytest.mark.parametrize("newer", [True, *soak_only(False)])
def test_a_run_starts_the_right_node_from_zero_and_gives_it_back(tmp_path, newer):
    with autoscaling_cluster(TYPES, newer=newer) as cluster:
        machine = Machine(
            tmp_path, cluster.environment, train={"workers": 1}, resources={"per_worker": {"cpu": 12}}, threads=1
        )
        machine.run(*RUN, "--check")
        assert not cluster.list_workers(ever=True)
        machine.run(*RUN)
        assert {*cluster.list_workers(ever=True).values()} == {16}
        wait_until(lambda: not cluster.list_workers(), PATIENCE_S)


@pytest.mark.soak
def test_only_what_no_node_group_offers_is_refused(tmp_path):
    with autoscaling_cluster(TYPES) as cluster:
        per_worker = {"gpu": 1, "gpu_type": "H100"}
        machine = Machine(tmp_path, cluster.environment, train={"workers": 1}, resources={"per_worker": per_worker})
        assert "H100" in machine.run(*RUN, code=2)
        assert not (tmp_path / "runs/job").exists()
        refusal = machine.run("run", *UNTRACKED, "--gpus", "3", "--nodes", "3", "--", "true", code=2)
        assert refusal == Mentions("needs 3 … GPU … no node group")
        with start_controller(machine) as client:
            machine.run("submit", "spec.json", "--name", "queued", "--no-local-checks", code=1)
            assert "H100" in client.run("queued").why
        assert not cluster.list_workers(ever=True)


def test_the_controller_asks_for_whole_workers_and_leaves_other_requests_alone(tmp_path):
    with autoscaling_cluster(TYPES, idle_s=15) as cluster:
        machine = Machine(tmp_path, cluster.environment)
        request = "ray.autoscaler.sdk.request_resources(bundles=[{'memory': 1}])"
        with start_other_job(cluster.environment, request), start_controller(machine):
            requested = list(cluster.read_state().cluster_resource_constraints)
            machine.run("submit", *UNTRACKED, "--gpus", "1", "--cpus", "12", "--", "true")
            assert {*cluster.list_workers(ever=True).values()} == {16}
            assert list(cluster.read_state().cluster_resource_constraints) == requested != []
            wait_until(lambda: not cluster.list_workers(), PATIENCE_S)


@pytest.mark.soak
@pytest.mark.parametrize("newer", [True, False])
def test_a_cordoned_node_does_not_keep_the_autoscaler_from_adding_one(tmp_path, newer):
    with autoscaling_cluster({"only": node_type(2, 1, "T4", count=2)}, newer=newer, idle_s=600) as cluster:
        machine = Machine(tmp_path, cluster.environment)
        with start_controller(machine) as client:
            machine.run("submit", *UNTRACKED, "--gpus", "1", "--", "true")
            (first,) = (node.name for node in client.nodes() if node.gpus)
            machine.run("controller", "cordon", first)
            machine.run("submit", *UNTRACKED, "--name", "second", "--gpus", "1", "--detach", "--", "true")
            wait_until(lambda: client.run("second").status == "done", PATIENCE_S)
            assert len(cluster.list_workers(ever=True)) == 2


@pytest.mark.soak
def test_runs_wait_for_what_another_job_holds(tmp_path):
    with start_ray_cluster(cpus=3) as cluster:
        machine = Machine(tmp_path, environment := {"RAY_ADDRESS": cluster.address})
        with start_controller(machine) as client:
            with start_other_job(environment, "ray.util.placement_group([{'CPU': 1}]).wait(200)"):
                words = ("run", *UNTRACKED, "--set", "schedule.max_wait_h=0.001", "--cpus", "3", "--", "true")
                assert "schedule.max_wait_h" in machine.run(*words, code=2)
                machine.run("submit", *UNTRACKED, "--name", "large", "--detach", "--cpus", "3", "--", "true")
                machine.run("submit", *UNTRACKED, "--name", "held", "--detach", "--", "sleep", "1000")
                wait_until(lambda: machine.count_results("held") > 0, PATIENCE_S)
                for _ in range(2):  # the controller does not take its own run for another job's
                    machine.run("submit", *UNTRACKED, "--", "true")
                assert client.run("large").status == "waiting"
                client.cancel("held")
            assert client.wait("large").status == "done"


@pytest.mark.soak
@pytest.mark.parametrize("nodes", [1, 2])
def test_a_command_saves_on_a_spot_notice_and_moves(tmp_path, nodes):
    with autoscaling_cluster({"spot": node_type(1, count=nodes + 1)}) as cluster:
        words = ("--name", "job", "--nodes", str(nodes), "--", sys.executable, "-c", SAVING_SCRIPT, "{checkpoint_dir}")
        with Machine(tmp_path, cluster.environment).start("run", *UNTRACKED, *words) as job:
            log = tmp_path / "runs/job"
            wait_for(job, lambda: sum(file.read_text().count("the notice") for file in log.glob("*.log")) >= nodes)
            cluster.drain(min(cluster.list_workers()))
            finish(job)
    assert len([*tmp_path.glob("runs/job/checkpoints/saved-*")]) == nodes


@pytest.mark.soak
@pytest.mark.parametrize("exchange", ["central", "collective"])
def test_a_run_takes_a_snapshot_before_it_leaves_its_only_node(tmp_path, exchange):
    with autoscaling_cluster({"spot": node_type(2, count=2)}, environment={"PACE": str(tmp_path / "pace")}) as cluster:
        train = {"workers": 2, "batch_size": 8, "epochs": 150, "exchange": exchange, "evaluate_every": {"epochs": 150}}
        machine = Machine(tmp_path, cluster.environment, train=train, times={"snapshot_s": 10_000})
        machine.pace.touch()

        def list_milestones():
            for record in machine.read_records():
                if isinstance(record, Snapshot):
                    yield "snapshot"
                elif isinstance(record, EventBatch):
                    yield from ["drain"] * record.drain + ["left" for each in record.events if isinstance(each, Left)]

        with machine.start(*RUN) as job:
            wait_for(job, lambda: machine.count_results() > 40)
            cluster.drain(*cluster.list_workers())
            wait_for(job, lambda: "left" in list_milestones())
            machine.pace.unlink()
            finish(job)
    milestones = [*list_milestones()]
    assert "snapshot" in milestones[milestones.index("drain") : milestones.index("left")]
    del machine.environment["RAY_ADDRESS"]
    machine.run("replay", "job")


@pytest.mark.parametrize("on_cluster", [True, *soak_only(False)])
def test_a_run_works_on_rays_public_api_alone(tmp_path, ray_cluster, on_cluster):
    hidden = [f"ripieno.cluster.launchers.{name}" for name in ("ray_private_api", "minimal_ray_node")]
    (tmp_path / "sitecustomize.py").write_text(f"import sys; sys.modules.update(dict.fromkeys({hidden}))")
    environment = {**os.environ, **make_ray_home(tmp_path), "RAY_ADDRESS": ray_cluster if on_cluster else ""}
    if (tokens := Path.home() / ".ray").exists():  # a newer Ray requires its token by default
        (tmp_path / ".ray").symlink_to(tokens)
    environment["PYTHONPATH"] = os.pathsep.join([str(tmp_path), *sys.path])
    for words in (
        ["-m", "ripieno", "run", *UNTRACKED, "--", "true"],
        ["-c", f"from ripieno.cluster.launchers import list_nodes; assert list_nodes({ray_cluster!r})[0].cpu == 8"],
    ):
        subprocess.run([sys.executable, *words], cwd=tmp_path, env=environment, check=True)

"""A Flower project under a controller, on two Ray nodes with two stand-in GPUs each."""

import shutil
import subprocess
import sys
from importlib.util import find_spec
from pathlib import Path

import numpy as np
import psutil
import pytest
from safetensors.numpy import load_file

from tests.cluster.test_node_probes import run_here
from tests.controller.test_nodes import speed_up_nodes, start_team
from tests.support import breakable_gpus
from tests.support.controller_deployment import eventually
from tests.support.fork_server import get_fork_server
from tests.support.standin.processes import PATHS, make_environment

pytestmark = [
    pytest.mark.e2e,
    pytest.mark.soak,
    pytest.mark.skipif(find_spec("flwr") is None, reason="needs Flower"),
    pytest.mark.filterwarnings("ignore"),
    pytest.mark.timeout(900),
]

PROJECT = Path(__file__).parents[1] / "support" / "flower_gpu_project"
GPUS = ["n0:0", "n0:1", "n1:0", "n1:1"]


def read_places(number):
    """Return the node and GPU of each call in a round."""
    return sorted(place for file in Path().glob(f"places-{number}") for place in file.read_text().split())


def kill_member(name):
    """Kill the process of this name that works in this test's folder."""
    processes = psutil.process_iter(["name", "cwd"])
    (member,) = (process for process in processes if process.info == {"name": name, "cwd": str(Path.cwd())})
    member.kill()


def test_a_project_uses_all_gpus_and_gives_flowers_weights_although_its_processes_are_killed(tmp_path, monkeypatch):
    get_fork_server()  # other tests share it, so it must start without the stand-in
    speed_up_nodes(monkeypatch)
    monkeypatch.setenv("FLWR_TELEMETRY_ENABLED", "0")
    plain = shutil.copytree(PROJECT, tmp_path / "plain")
    subprocess.run([sys.executable, "plain_run.py"], cwd=plain, check=True)
    monkeypatch.setenv("PYTHONPATH", make_environment()["PYTHONPATH"])
    monkeypatch.syspath_prepend(PATHS[0])
    with start_team(shutil.copytree(PROJECT, tmp_path / "project"), []) as team:
        for name in ("n0", "n1"):
            team.add_node(name, gpus=2, cpus=3)
        eventually(lambda: team.list_states() == {"n0": "ready", "n1": "ready"})
        for number in (1, 2, 3):
            Path(f"hold-{number}").touch()
        # With an environment, the run has its own fork server, which loads the stand-in.
        team.submit("project", flower={}, resources={}, environment={"variables": {"FLWR_TELEMETRY_ENABLED": "0"}})

        def wait_for_calls(number, calls):
            eventually(lambda: len(read_places(number)) >= calls or team.client.run("project").status == "failed")
            assert len(read_places(number)) >= calls, team.client.run("project").why

        wait_for_calls(1, 4)
        assert read_places(1) == GPUS
        Path("hold-1").unlink()

        wait_for_calls(2, 4)
        kill_member("worker-0")
        Path("hold-2").unlink()
        wait_for_calls(3, 4)
        assert (len(read_places(1)), len(read_places(2))) == (8, 9)  # only the lost message was repeated
        assert read_places(3) == GPUS

        kill_member("aggregator-0")
        Path("hold-3").unlink()
        (run,) = team.finish("project")
        assert len(read_places(1)) == 16
        weights = load_file(run.outcome.model_file)["0"]
        np.testing.assert_allclose(weights, np.load(plain / "final.npy"), rtol=0, atol=1e-9)


def test_a_broken_gpu_costs_no_client_its_update(tmp_path, monkeypatch):
    monkeypatch.setenv("FLWR_TELEMETRY_ENABLED", "0")
    plain = shutil.copytree(PROJECT, tmp_path / "plain")
    subprocess.run([sys.executable, "plain_run.py"], cwd=plain, check=True)
    project = shutil.copytree(PROJECT, tmp_path / "project")
    breakable_gpus.break_gpu(project, 0)
    status, output = run_here(project, 2, flower={"workers": 2})
    assert (status, output.count("device_retired")) == (0, 1), output
    np.testing.assert_allclose(np.load(project / "final.npy"), np.load(plain / "final.npy"), rtol=0, atol=1e-9)

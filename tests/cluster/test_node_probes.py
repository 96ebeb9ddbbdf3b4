"""Real Ray nodes whose stand-in GPUs break or are occupied, and nodes that leave."""

import json
import os
import sys
from collections import Counter
from pathlib import Path

import pytest
from pyarrow.feather import read_table

from ripieno.orchestrator.controller.node_table import load_nodes
from ripieno.orchestrator.controller.run_queue import Queue
from tests.controller.test_nodes import NOTE, read_tries, speed_up_nodes, start_team
from tests.support import breakable_gpus, nvml_stand_in, standin
from tests.support.controller_deployment import eventually
from tests.support.fork_server import get_fork_server
from tests.support.ray_cluster import drain
from tests.support.standin.processes import PATHS

pytestmark = [pytest.mark.e2e, pytest.mark.slow, pytest.mark.filterwarnings("ignore"), pytest.mark.timeout(900)]
soak = pytest.mark.soak

OWN_FORK_SERVER = {"variables": {"ANY": "1"}}
"""An `environment`, with which a run has a fork server of its own. That one loads the stand-in."""

OBJECTIVE = """
import torch


def score(config):
    device = torch.accelerator.current_accelerator()
    try:
        loss = torch.tensor(config["x"], device=device).item()
    except RuntimeError:
        loss = None
    return {"loss": abs(loss - 5) / (config["x"] - 9)}
"""
"""It hides a GPU's error behind another, and has one of its own at 9."""

FILLING_OBJECTIVE = """
import json, mmap, os
from pathlib import Path

if gpu := os.environ.get("CUDA_VISIBLE_DEVICES"):  # the importing process outlives its trials
    folder = Path(os.environ["BREAKABLE_GPUS"])
    (folder / "libdxcore.so").write_text("mapped like a CUDA context")
    context = mmap.mmap(os.open(folder / "libdxcore.so", os.O_RDONLY), 0, access=mmap.ACCESS_READ)
    (folder / f"memory-{gpu}").write_text(json.dumps({os.getpid(): 95}))


def score(config):
    with open(folder.parent / "filling.tries", "a") as tries:
        print(gpu, file=tries)
    return {"loss": 1 / config["x"]}
"""

SEARCHING_SCRIPT = """
import os

import ripieno

TRIES = os.path.abspath("trials.tries")


def score(config):
    with open(TRIES, "a") as tries:
        print(os.environ["NODE"], file=tries)
    assert os.environ["NODE"] != "n0"
    return {"loss": config["x"]}


space = {"x": {"choice": [1, 2, 3, 4]}}
options = {"resources": {"per_worker": {"gpu": 1}}, "tracking": {"enabled": False}}
ripieno.search(score, space, metric="loss", method="grid", workers=1, **options)
"""


@pytest.fixture(autouse=True)
def _start_nodes_quickly(monkeypatch):
    speed_up_nodes(monkeypatch)


def run_here(folder, gpus, **spec):
    """Run a spec without a controller, on a machine whose faults are in `folder`."""
    spec = {"resources": {"per_worker": {"gpu": 1}}, "tracking": {"enabled": False}, **spec}
    (folder / "spec.json").write_text(json.dumps(spec))
    environment = breakable_gpus.make_environment(folder)
    return standin.run_ripieno("run", "spec.json", folder=folder, gpus=gpus, env=environment)


def test_a_search_without_a_controller_loses_no_trial_to_a_broken_gpu(tmp_path):
    (tmp_path / "hiding.py").write_text(OBJECTIVE)
    breakable_gpus.break_gpu(tmp_path, 0)
    search = {"objective": "hiding:score", "metric": "loss", "method": "grid", "workers": 1}
    status, output = run_here(tmp_path, 2, search={**search, "space": {"x": {"choice": [*range(10)]}}})
    assert status == 0, output
    (trials,) = tmp_path.glob("runs/*/results/trials.arrow")
    assert Counter(read_table(trials)["status"].to_pylist()) == {"done": 9, "failed": 1}
    assert output.count("device_retired") == 1


@soak
def test_a_command_gets_a_free_retry_for_each_broken_gpu(tmp_path):
    for gpu in range(3):
        breakable_gpus.break_gpu(tmp_path, gpu)
    script = "echo $CUDA_VISIBLE_DEVICES >> tried; [ ! -e broken-$CUDA_VISIBLE_DEVICES ]"
    status, output = run_here(tmp_path, 4, command={"args": ["sh", "-c", script], "retries": 0})
    assert (status, (tmp_path / "tried").read_text().split()) == (0, [*"0123"]), output


@soak
def test_a_command_fails_with_its_own_status_if_every_probe_fails(tmp_path):
    breakable_gpus.break_gpus(tmp_path)
    status, output = run_here(tmp_path, 2, command=["sh", "-c", "exit 7"])
    assert (status, "finds no GPU" in output) == (7, True), output


@soak
@pytest.mark.parametrize("kind", ["commands", "task"])
def test_runs_leave_a_node_on_which_cuda_stops_starting(tmp_path, monkeypatch, kind):
    get_fork_server()  # other tests share it, so it must start without the stand-in
    monkeypatch.syspath_prepend(PATHS[0])
    with start_team(tmp_path, []) as team:
        for name, gpus in (("n0", 1), ("n1", 2)):
            team.add_node(name, gpus, **breakable_gpus.make_environment(tmp_path / name))
        eventually(lambda: team.list_states() == {"n0": "ready", "n1": "ready"})
        breakable_gpus.break_gpus(tmp_path / "n0")
        names = [f"probed-{kind}-{number}" for number in range(8 if kind == "task" else 3)]
        for name in names:
            if kind == "task":
                team.submit(
                    name,
                    task="node_work:Held",
                    train={"workers": 1, "batch_size": 1000, "epochs": 1},
                    environment=OWN_FORK_SERVER,
                )
                team.finish(name)
                if team.list_states()["n0"] == "cordoned":  # Ray chooses the node, so a run may never meet n0
                    break
            else:
                team.submit(name, "[ ! -e $BREAKABLE_GPUS/broken ]", gpu=0.5)
        if kind == "commands":
            team.finish(*names)
        assert team.list_states() == {"n0": "cordoned", "n1": "ready"}
        eventually(lambda: "finds no GPU" in load_nodes(Queue(tmp_path / "runs"))["n0"].health.check_failure)


@soak
def test_the_operators_check_gives_a_free_retry_only_if_it_fails(tmp_path):
    with start_team(tmp_path, [1, 2], "--node-check", f"[ ! -e {tmp_path}/$NODE.broken ]") as team:
        team.submit("checked-bug", f"{NOTE}; exit 3")
        assert (team.client.wait("checked-bug").status, read_tries("checked-bug")) == ("failed", ["n0"])
        Path("n0.broken").touch()
        team.submit("checked-victim", f"{NOTE}; [ ! -e $NODE.broken ]")
        team.finish("checked-victim")
        assert read_tries("checked-victim") == ["n0", "n1"]
        assert team.list_states() == {"n0": "cordoned", "n1": "ready"}


@soak
def test_no_command_starts_on_a_gpu_that_a_foreign_process_fills(tmp_path):
    (folder := tmp_path / "node").mkdir()
    nvml_stand_in.install(folder)
    path = os.pathsep.join(filter(None, [str(folder), os.environ.get("PYTHONPATH")]))
    with start_team(tmp_path, []) as team:
        team.add_node("n0", 2, 4, BREAKABLE_GPUS=str(folder), PYTHONPATH=path)
        eventually(lambda: team.list_states() == {"n0": "ready"})
        nvml_stand_in.fill_memory(folder, 0, {1: 95})
        names = ["beside-foreign-1", "beside-foreign-2"]
        for name in names:
            team.submit(name, "echo $CUDA_VISIBLE_DEVICES >> $RIPIENO_RUN.tries")
        team.finish(*names)
        assert (read_tries("beside-foreign-*"), team.list_states()) == (["1", "1"], {"n0": "ready"})


@soak
def test_only_a_node_that_dies_without_notice_is_suspect_when_it_returns(tmp_path):
    with start_team(tmp_path, [0, 0, 0]) as team:
        drain(team.cluster, team.nodes["n0"])
        (raylet,) = team.nodes["n1"].all_processes["raylet"]
        raylet.process.terminate()
        team.cluster.remove_node(team.nodes["n2"], allow_graceful=False)
        eventually(lambda: set(team.list_states().values()) == {"absent"})
        for name in ("n0", "n1", "n2"):
            team.add_node(name, 0)
        eventually(lambda: "absent" not in team.list_states().values())
        assert team.list_states() == {"n0": "ready", "n1": "ready", "n2": "suspect"}


@soak
def test_a_submitted_scripts_search_waits_for_the_operators_check_too(tmp_path):
    with start_team(tmp_path, [1, 2], "--node-check", f"[ ! -e {tmp_path}/$NODE.broken ]") as team:
        Path("n0.broken").touch()
        Path("searching.py").write_text(SEARCHING_SCRIPT)
        team.submit("checked-script", f"{sys.executable} searching.py", gpu=0)
        team.finish("checked-script")
        assert Counter(read_tries("trials")) == {"n0": 1, "n1": 4}


@soak
def test_a_script_whose_own_gpu_breaks_continues_its_search_on_another_node(tmp_path):
    with start_team(tmp_path, []) as team:
        for name, gpus in (("n0", 1), ("n1", 2)):
            team.add_node(name, gpus, **breakable_gpus.make_environment(tmp_path / name))
        eventually(lambda: team.list_states() == {"n0": "ready", "n1": "ready"})
        breakable_gpus.break_gpu(tmp_path / "n0", 0)
        Path("searching.py").write_text(SEARCHING_SCRIPT.replace('!= "n0"', '!= "n0" or open(TRIES).read() == "n0\\n"'))
        team.submit("lending-script", f"{sys.executable} searching.py")
        team.finish("lending-script")
        assert Counter(read_tries("trials")) == {"n0": 2, "n1": 3}
        assert team.list_states() == {"n0": "cordoned", "n1": "ready"}


@soak
def test_a_gpu_that_a_run_fills_itself_is_not_occupied(tmp_path):
    (folder := tmp_path / "node").mkdir()
    nvml_stand_in.install(folder)
    path = os.pathsep.join(filter(None, [str(folder), os.environ.get("PYTHONPATH")]))
    with start_team(tmp_path, []) as team:
        team.add_node("n0", 2, 4, BREAKABLE_GPUS=str(folder), PYTHONPATH=path)
        eventually(lambda: team.list_states() == {"n0": "ready"})
        Path("filling.py").write_text(FILLING_OBJECTIVE)
        search = {"objective": "filling:score", "metric": "loss", "method": "grid", "workers": 1}
        team.submit("filling", search={**search, "space": {"x": {"choice": [0, 1]}}})
        team.finish("filling")
        assert read_tries("filling") == ["0", "0"]

"""A real controller on Ray nodes whose GPUs are only Ray resources. Each node's processes have NODE=n0, n1, …"""

import json
import os
import signal
import sys
from contextlib import ExitStack, chdir, contextmanager
from pathlib import Path

import pytest
import ray
from mlflow import MlflowClient
from ray.util.placement_group import placement_group

from ripieno import Client
from ripieno.cluster.launchers import connect_to_ray
from ripieno.orchestrator.controller.engine_processes import stop_local_engines
from ripieno.orchestrator.controller.run_queue import Queue
from tests.cli.test_commands import ripieno
from tests.support.controller_deployment import eventually
from tests.support.forked_command import Command
from tests.support.ray_cluster import NODE, start_ray_cluster

pytestmark = [pytest.mark.e2e, pytest.mark.slow, pytest.mark.filterwarnings("ignore"), pytest.mark.timeout(900)]

ECC = "RuntimeError: CUDA error: uncorrectable ECC error encountered"
NOTE = "echo $NODE >> $RIPIENO_RUN.tries"
HOLD = f"{NOTE}; until [ -e finish ]; do sleep 0.3; done"
CODE = f"""
import os
import time
from pathlib import Path

import torch
from ripieno import Task


def score(config):
    with open(Path(__file__).with_name("search.tries"), "a") as tries:
        print(os.environ["NODE"], file=tries)
    if os.environ["NODE"] == "n3":
        raise RuntimeError({ECC.partition(": ")[2]!r})
    time.sleep(0.2)
    return {{"loss": abs(config["x"] - 25)}}


class Held(Task):
    def model(self):
        return torch.nn.Linear(4, 2)

    def data(self, split):
        x = torch.randn(4000, 4, generator=torch.Generator().manual_seed(len(str(split))))
        return torch.utils.data.TensorDataset(x, (x[:, 0] > 0).long())

    def loss(self, model, batch):
        if model.training and not Path(__file__).with_name("finish").exists():
            time.sleep(0.3)
        return super().loss(model, batch)
"""
NVML = """
from types import SimpleNamespace

NVMLError = OSError
nvmlInit = nvmlDeviceGetHandleByIndex = int


def nvmlDeviceGetMemoryInfo(gpu):
    return SimpleNamespace(used=2_000_000_000, total=8_000_000_000)


def nvmlDeviceGetUtilizationRates(gpu):
    return SimpleNamespace(gpu=[90, 0, 7][gpu])
"""
"""A stand-in for NVIDIA's bindings, which need a GPU."""


class Team:
    def __init__(self, cluster, stack, options):
        self.cluster = cluster
        self.client = Client("runs")
        self.nodes = {}
        self._stack = stack
        self._options = options

    def add_node(self, name, gpus=1, cpus=2, **variables):
        with pytest.MonkeyPatch.context() as patch:
            for variable, value in {"NODE": name, **variables}.items():
                patch.setenv(variable, value)
            resources = {**NODE, "num_cpus": cpus, "num_gpus": gpus}
            self.nodes[name] = self.cluster.add_node(**resources, labels={"host": name}, include_log_monitor=False)

    def start_controller(self):
        (log := Path("controller.log").resolve()).unlink(missing_ok=True)
        place = {"output": log, "folder": Path.cwd(), "environment": {"RAY_ADDRESS": self.cluster.address}}
        command = Command("tests.support.forked_controller:main", json.dumps(self._options), **place)
        self.controller = self._stack.enter_context(command)
        eventually(lambda: "listening at" in command.read_output() or command.poll() is not None)
        assert command.poll() is None, command.read_output()
        eventually(lambda: self.nodes.keys() <= self.list_states().keys())
        eventually(lambda: "checking" not in self.list_states().values())

    def submit(self, name, script="", gpu=1, **spec):
        work = {"command": {"args": ["sh", "-c", script], "retries": 0}} if script else {}
        common = {"resources": {"per_worker": {"gpu": gpu}}, "tracking": {"enabled": False}}
        return self.client.submit({**work, **common, "times": {"heartbeat_s": 10}, **spec}, name=name)

    def finish(self, *names):
        Path("finish").touch()
        runs = [self.client.wait(name) for name in names]
        assert [(run.run, run.why) for run in runs if run.status != "done"] == []
        return runs

    def list_states(self):
        return {node.name: node.state for node in self.client.nodes() if node.cpus}

    def find_nodes(self, run):
        return {node.name for node in self.client.nodes() for holder in node.holders if holder.run == run}


@pytest.fixture(autouse=True)
def _start_nodes_quickly(monkeypatch):
    speed_up_nodes(monkeypatch)


def speed_up_nodes(monkeypatch):
    for setting in (
        "enable_worker_prestart",
        "prestart_worker_first_driver",
        "enable_metrics_collection",
        "worker_niceness",
    ):
        monkeypatch.setenv(f"RAY_{setting}", "0")


@contextmanager
def start_team(folder, gpus, *options):
    with start_ray_cluster(cpus=0) as cluster, chdir(folder), ExitStack() as stack:
        Path("node_work.py").write_text(CODE)
        stack.callback(sys.modules.pop, "node_work", None)
        stack.enter_context(pytest.MonkeyPatch.context()).syspath_prepend(folder)
        team = Team(cluster, stack, options)
        for number, count in enumerate(gpus):
            team.add_node(f"n{number}", count)
        stack.callback(lambda: stop_local_engines(Queue(folder / "runs")))
        team.start_controller()
        yield team
        assert "Traceback" not in team.controller.read_output()
        assert ripieno("controller", "replay")[0] == 0


def read_tries(run):
    return [node for file in Path().glob(f"{run}.tries") for node in file.read_text().split()]


@pytest.mark.parametrize("is_search_first", [True, pytest.param(False, marks=pytest.mark.soak)])
def test_all_work_finishes_beside_a_faulty_node_which_returns_only_after_its_check(tmp_path, is_search_first):
    check = f"echo no GPU on $NODE; [ -e {tmp_path}/repaired ] || [ $NODE != n3 ] || ! ls {tmp_path}/*.tries >/dev/null"
    with start_team(tmp_path, [1, 1, 1, 1], "--node-check", check) as team:
        search = {"objective": "node_work:score", "metric": "loss", "method": "grid", "workers": 4}
        search["space"] = {"x": {"choice": [*range(40)]}}
        script = f"{NOTE}; if [ $NODE = n3 ]; then echo '{ECC}' >&2; exit 1; fi; echo $RIPIENO_RUN > $RIPIENO_RUN.out"
        commands = [f"job-{number}" for number in range(20)]
        for name in ["search", *commands] if is_search_first else [*commands, "search"]:
            team.submit(name, **({"search": search} if name == "search" else {"script": script}))
        found, *_ = team.finish("search", *commands)
        assert [Path(f"{name}.out").read_text().strip() for name in commands] == commands
        assert json.loads(found.outcome.tags["ripieno.chosen"]) == {"x": 25}
        assert sum(node != "n3" for node in read_tries("search")) == 40
        print("failed attempts:", read_tries("*").count("n3"), ripieno("controller", "nodes")[1], sep="\n")
        assert 1 <= read_tries("*").count("n3") <= 4
        assert team.list_states() == {"n0": "ready", "n1": "ready", "n2": "ready", "n3": "cordoned"}
        code, _, error = ripieno("controller", "release", "n3")
        assert (code, "no GPU on n3" in error) == (1, True)
        Path("repaired").touch()
        assert ripieno("controller", "release", "n3")[0] == 0


def test_commands_start_on_their_nodes_and_leave_a_faulty_or_drained_one(tmp_path):
    with start_team(tmp_path, [1, 2, 4]) as team:
        team.submit("first", f"if [ $NODE = n0 ]; then {NOTE}; echo '{ECC}' >&2; exit 1; fi; {HOLD}", gpu=0.5)
        eventually(lambda: read_tries("first") == ["n0", "n1"])
        team.submit("second", HOLD, gpu=0.5)
        eventually(lambda: read_tries("second") == ["n1"] and team.find_nodes("second") == {"n1"})
        assert ripieno("controller", "drain", "n1")[0] == 0
        eventually(lambda: read_tries("first")[2:] == read_tries("second")[1:] == ["n2"])
        assert [run.evictions for run in team.finish("first", "second")] == [0, 0]


def test_mlflow_gets_the_use_of_the_reserved_gpus_and_usage_shows_the_idle_ones(tmp_path, monkeypatch):
    with start_team(tmp_path, []) as team:
        (stand_in := tmp_path / "stand_in").mkdir()
        (stand_in / "pynvml.py").write_text(NVML)
        (stand_in / "sitecustomize.py").write_text("import pynvml")
        with monkeypatch.context() as patch:
            patch.setenv("PYTHONPATH", str(stand_in), prepend=os.pathsep)
            team.add_node("n0", 3)
        team.submit("run", HOLD, gpu=2, tracking={})
        eventually(lambda: any(row.idle_gpu_hours for row in team.client.usage()))
        (run,) = team.finish("run")
        (usage,) = team.client.usage()
        assert 0 < usage.idle_gpu_hours <= usage.gpu_hours / 2
    metrics = MlflowClient(run.outcome.tracking_uri).get_run(run.outcome.mlflow_run_id).data.metrics
    assert [metrics[f"system/workers/gpu_utilization_percentage_{end}"] for end in ("min", "mean", "max")] == [
        0,
        45,
        90,
    ]
    assert metrics["system/workers/gpu_memory_usage_percentage_max"] == 25


@pytest.mark.soak
def test_a_run_replaces_a_lost_node_without_the_controller_whose_successor_knows_the_nodes(tmp_path):
    with start_team(tmp_path, [1, 2]) as team:
        team.submit("run", HOLD)
        eventually(lambda: read_tries("run") == ["n0"])
        team.client.cordon_nodes("n0")
        os.kill(team.controller.pid, signal.SIGKILL)
        team.cluster.remove_node(team.nodes["n0"], allow_graceful=False)
        eventually(lambda: read_tries("run") == ["n0", "n1"])
        team.add_node("n0")
        team.add_node("n2")
        team.start_controller()
        eventually(lambda: Queue(tmp_path / "runs").get("run").placement.nodes == {"n1"})
        assert team.list_states() == {"n0": "cordoned", "n1": "ready", "n2": "ready"}
        team.finish("run")
        assert read_tries("run") == ["n0", "n1"]


@pytest.mark.soak
def test_a_run_is_placed_again_when_another_job_takes_its_node_first(tmp_path):
    with start_team(tmp_path, [1, 2]) as team, connect_to_ray(team.cluster.address):
        team.submit("before", HOLD)
        eventually(lambda: read_tries("before") == ["n0"])
        team.client.cordon_nodes("n1")
        team.submit("run", NOTE)
        foreign = placement_group([{"GPU": 1}], bundle_label_selector=[{"host": "n0"}])
        team.finish("before")
        ray.get(foreign.ready())
        eventually(lambda: "other Ray jobs" in team.client.run("run").why)
        assert Queue(tmp_path / "runs").get("run").served_s == 0
        team.client.release_nodes("n1")
        team.finish("run")
        assert read_tries("run") == ["n1"]


@pytest.mark.soak
@pytest.mark.parametrize("then", [[], [{"train": {"workers": 1, "epochs": 0.1}}]], ids=["run", "chain"])
def test_a_training_run_moves_off_a_drained_node_and_a_lost_one_without_a_restart(tmp_path, then):
    with start_team(tmp_path, [0, 0, 0, 0]) as team:
        team.submit("run", gpu=0, task="node_work:Held", train={"workers": 2, "batch_size": 4, "epochs": 1}, then=then)
        for is_lost in (False, True):
            done = team.client.run("run").done
            eventually(lambda done=done: (run := team.client.run("run")).workers == 2 and run.done > done + 0.01)
            name = Queue(tmp_path / "runs").get("run").placement.slots[0 if is_lost else -1].node
            if is_lost:
                team.cluster.remove_node(team.nodes[name], allow_graceful=False)
            else:
                assert ripieno("controller", "drain", name)[0] == 0
            eventually(lambda name=name: name not in team.find_nodes("run"))
        (run,) = team.finish("run")
        assert (run.evictions, run.deaths) == (0, 0)

"""Searches and runs that submitted scripts and Ray jobs start, under a real controller. GPUs are pretended."""

import json
import secrets
import signal
import sys
from collections import Counter
from contextlib import ExitStack, chdir
from pathlib import Path
from types import SimpleNamespace

import pytest
from mlflow import MlflowClient

from ripieno import Client
from ripieno.errors import Refused
from tests.controller.test_nodes import CODE, Team, _start_nodes_quickly, start_team  # noqa: F401
from tests.support import ray_head
from tests.support.controller_deployment import eventually
from tests.support.mlflow_server import MlflowServer
from tests.support.ray_environment import ray_environment

pytestmark = [pytest.mark.e2e, pytest.mark.slow, pytest.mark.filterwarnings("ignore"), pytest.mark.timeout(900)]

TRIALS = 8
PRELUDE = """
import os, sys, time
from pathlib import Path

import ripieno

FOLDER = Path(sys.argv[1])
SPACE = {"x": {"choice": [*range(8)]}}
OPTIONS = {"metric": "loss", "method": "grid", "workers": 8, "tracking": {"enabled": False}}


def score(config):
    with open(FOLDER / "starts", "a") as starts:
        print(config["x"], os.getenv("NODE"), os.getenv("CUDA_VISIBLE_DEVICES") or "-", file=starts)
    while not (FOLDER / "finish").exists() and not (FOLDER / f"finish-{config['x']}").exists():
        time.sleep(0.1)
    return {"loss": abs(config["x"] - 5)}


def search(**per_worker):
    result = ripieno.search(score, SPACE, resources={"per_worker": per_worker}, **OPTIONS)
    (FOLDER / "winner").write_text(str(result.best_config["x"]))


"""
TUNE = """
from ripieno import tune

results = tune.Tuner(
    tune.with_resources(score, {"gpu": 1}),
    param_space={"x": tune.grid_search([*range(8)]), "noise": tune.uniform(0, 1)},
    tune_config=tune.TuneConfig(metric="loss", mode="min"),
    run_config=tune.RunConfig(storage_path=str(FOLDER / "results")),
).fit()
assert sorted(result.config["x"] for result in results if not result.error) == [*range(8)]
(FOLDER / "winner").write_text(str(results.get_best_result().config["x"]))
"""


@pytest.fixture(autouse=True)
def _require_rays_token():
    with ray_environment(RAY_AUTH_MODE="token", RAY_AUTH_TOKEN=secrets.token_hex(32)):
        yield


class Script:
    """A user's script, whose run has the user's name. Its trials last until they are told to finish."""

    def __init__(self, team, user, body, role="submit"):
        self.name = user
        self.folder = Path(user).resolve()
        (self.folder / "code").mkdir(parents=True)
        (self.folder / "code/main.py").write_text(PRELUDE + body)
        (self.folder / "code/node_work.py").write_text(CODE)
        (self.folder / "starts").touch()
        self._team = team
        team.client.admit(user, role).write(self.folder / "access.json")

    def submit(self, *, is_tracked=False, **per_worker):
        spec = {"command": {"args": ["python", "main.py", str(self.folder)], "retries": 0}}
        spec |= {"resources": {"per_worker": per_worker}, "tracking": {"enabled": is_tracked}}
        isolation = {"write_paths": [Path.cwd()], "variables": ["NODE"]}
        self._team.client.set_policy({**self._team.client.policy(), "isolation": isolation})
        with chdir(self.folder / "code"):
            Client(access=self.folder / "access.json").submit({**spec, "times": {"heartbeat_s": 10}}, name=self.name)
        return self

    def list_starts(self):
        rows = map(str.split, (self.folder / "starts").read_text().splitlines())
        return [SimpleNamespace(x=int(x), node=node, gpus=gpus) for x, node, gpus in rows]

    def list_children(self):
        return [run for run in self._team.client.runs(100) if run.parent == self.name]

    def read_log(self):
        return self._team.client.read_end(self.name, 10_000).decode(errors="replace")

    def wait_for(self, condition):
        eventually(lambda: condition() or self._team.client.run(self.name).status in ("failed", "done"))
        assert condition(), self.read_log()

    def wait_for_child(self, status, workers):
        self.wait_for(lambda: [(run.status, run.workers) for run in self.list_children()] == [(status, workers)])

    def finish(self):
        (self.folder / "finish").touch()
        assert self._team.client.wait(self.name).status == "done", self.read_log()
        assert (self.folder / "winner").read_text() == "5"
        eventually(lambda: all(run.status in ("done", "failed") for run in self.list_children()))
        assert {(run.status, run.user) for run in self.list_children()} == {("done", self.name)}


def count_gpus(team):
    """Count each user's GPUs in Ray's own reservations."""
    held = Counter()
    for node in team.client.nodes():
        for holder in node.holders:
            held[holder.user] += holder.gpus
    return +held


def test_a_submitted_search_uses_the_gpu_of_its_script_and_grows_only_within_the_quota(tmp_path):
    with start_team(tmp_path, [1, 1, 1]) as team:
        team.client.set_policy({"default": {"gpus": 1}})
        script = Script(team, "ann", "search(gpu=1)").submit(gpu=1)
        script.wait_for(script.list_starts)
        script.wait_for_child("running", 1)
        assert [({start.node}, start.gpus) for start in script.list_starts()] == [(team.find_nodes("ann"), "0")]
        assert count_gpus(team) == {"ann": 1}
        team.client.set_policy({**team.client.policy(), "default": {"gpus": 2}})
        script.wait_for(lambda: len(script.list_starts()) == 2 and count_gpus(team) == {"ann": 2})
        script.finish()
        assert len({start.node for start in script.list_starts()}) == 2
        assert len(script.list_starts()) == TRIALS


@pytest.mark.soak
def test_two_users_find_the_winner_within_their_quotas_while_nodes_join_and_die(tmp_path):
    quotas = {"ann": 2, "bob": 1}
    server = MlflowServer(tmp_path)
    server.start()
    with ExitStack() as stack:
        stack.callback(server.stop)
        team = stack.enter_context(start_team(tmp_path, [0, 1, 1], "--tracking", server.uri))
        team.client.set_policy({"accounts": {user: {"gpus": gpus} for user, gpus in quotas.items()}})
        eventually(server.healthy)
        ann = Script(team, "ann", TUNE)
        bob = Script(team, "bob", "del OPTIONS['tracking']; search(gpu=1)")

        def holds(expected):
            held = count_gpus(team)
            assert held <= Counter(quotas)
            return held == expected

        for script in (ann, bob):
            script.submit(is_tracked=True, cpu=0.5, labels={"host": "n0"})
        for script in (ann, bob):
            script.wait_for(script.list_starts)
        ann.wait_for(lambda: holds({"ann": 1, "bob": 1}))
        team.add_node("n3", gpus=3, cpus=3)
        ann.wait_for(lambda: holds(quotas) and ann.list_starts()[-1].node == "n3")
        team.cluster.remove_node(team.nodes.pop(bob.list_starts()[-1].node), allow_graceful=False)
        bob.wait_for(lambda: bob.list_starts()[-1].node == "n3" and holds(quotas))
        mlflow = MlflowClient(server.uri)
        for script in (ann, bob):
            script.finish()
        runs = mlflow.search_runs([experiment.experiment_id for experiment in mlflow.search_experiments()])
        assert {run.info.status for run in runs} == {"FINISHED"}

        def list_nested(run_id):
            return [run for run in runs if run.data.tags.get("mlflow.parentRunId") == run_id]

        for user in quotas:
            (search,) = list_nested(team.client.run(user).outcome.mlflow_run_id)
            assert (search.data.tags["mlflow.user"], search.data.metrics["best_loss"]) == (user, 0)
            assert len(list_nested(search.info.run_id)) == TRIALS


@pytest.mark.soak
def test_a_search_yields_to_another_run_outlives_its_controller_and_releases_idle_workers(tmp_path):
    with start_team(tmp_path, [0, 1, 1]) as team:
        body = "import ray; ray.init(os.environ['RIPIENO_RAY_CLUSTER']); search(gpu=1)"
        refused = team.client.wait(Script(team, "bob", body).submit().name)
        assert (refused.status, "--ray" in refused.why) == ("failed", True), "a confined script lacks Ray's token"
        script = Script(team, "ann", body, "operate").submit(labels={"host": "n0"})
        script.wait_for_child("running", 2)
        urgent = {"args": ["sh", "-c", "until [ -e finish ]; do sleep 0.3; done"], "workers": 2}
        team.submit("urgent", command=urgent, schedule={"priority": 1})
        script.wait_for_child("waiting", 0)
        eventually(lambda: team.find_nodes("urgent") == {"n1", "n2"})
        team.controller.send_signal(signal.SIGKILL)
        team.controller.wait()
        team.start_controller()
        team.finish("urgent")
        script.wait_for(lambda: len(script.list_starts()) == 4)
        last = script.list_starts()[-1]
        for x in set(range(TRIALS)) - {last.x}:
            (script.folder / f"finish-{x}").touch()
        script.wait_for(lambda: team.find_nodes(script.list_children()[0].run) == {last.node})
        script.finish()
        assert len(script.list_starts()) == TRIALS + 2
        assert [run.evictions for run in script.list_children()] == [1]


@pytest.mark.soak
@pytest.mark.parametrize("body", ["search(gpu=1)", TUNE], ids=["search", "tune"])
def test_a_script_that_starts_again_keeps_its_finished_trials(tmp_path, body):
    with start_team(tmp_path, [1]) as team:
        script = Script(team, "ann", body).submit()
        script.wait_for(script.list_starts)
        first = script.list_starts()[0].x
        (script.folder / f"finish-{first}").touch()
        script.wait_for(lambda: len(script.list_starts()) == 2)
        (child,) = script.list_children()
        team.client.pause("ann")
        eventually(lambda: team.client.run(child.run).status == "failed" and not count_gpus(team))
        with pytest.raises(Refused, match="resume ann"):
            team.client.resume(child.run)
        team.client.resume("ann")
        script.wait_for(lambda: len(script.list_starts()) == 3)
        assert [run.run for run in script.list_children()] == [child.run]
        team.client.cancel(child.run)
        assert [team.client.wait(run).status for run in (child.run, "ann")] == ["cancelled", "failed"]
        team.client.resume("ann")
        script.finish()
        assert [start.x for start in script.list_starts()].count(first) == 1


TRAIN = """
import ray

spec = {"task": "node_work:Held", "train": {"workers": 2, "epochs": 2, "batch_size": 10}}
spec["tracking"] = {"enabled": False}
spec["resources"] = {"per_worker": {"cpu": 0.5}}
assert ripieno.run(spec).outcome == "done"
assert ripieno.run(spec, debug=True).outcome == "done"
assert ripieno.resume("last").outcome == "done"
search(cpu=0.5)
ray.init("local", num_cpus=2, include_dashboard=False)
search()
"""


@pytest.mark.soak
def test_a_script_trains_and_searches_under_a_controller_with_a_private_ray(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("HOME", ray_head.make_ray_home(tmp_path)["HOME"])
    with ExitStack() as stack:
        team = Team(SimpleNamespace(address=""), stack, ["--local"])
        team.start_controller()
        script = Script(team, "ann", TRAIN).submit(cpu=0.5)
        script.wait_for_child("running", 2)
        (child,) = script.list_children()
        team.client.pause(child.run)
        script.wait_for(lambda: team.client.run(child.run).status == "paused")
        next(Path("runs/controller/work/ann").rglob("main.py")).with_name("finish").touch()
        team.client.resume(child.run)
        script.finish()
        assert len(script.list_children()) == 3, "neither the debug run nor the search on its own Ray is queued"


@pytest.mark.soak
def test_a_ray_job_that_names_the_controller_searches_within_its_quota(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("RAY_AUTH_TOKEN")
    with ray_head.ray_head() as head, ExitStack() as stack:
        for name in ("RAY_AUTH_MODE", "RAY_AUTH_TOKEN_PATH"):
            monkeypatch.setenv(name, head.environment[name])
        team = Team(head, stack, ["--quota", "ann=2"])
        team.start_controller()
        script = Script(team, "ann", "os.chdir(FOLDER); search()")
        variables = json.dumps({"env_vars": {"RIPIENO_ACCESS": str(script.folder / "access.json")}})
        words = [sys.executable, str(script.folder / "code/main.py"), str(script.folder)]
        job = ray_head.submit(head, words, "--no-wait", "--submission-id", "job", "--runtime-env-json", variables)
        assert job.returncode == 0, job.stdout
        eventually(lambda: len(script.list_starts()) >= 2 or ray_head.status(head, "job") == "FAILED")
        assert [holder.size for holder in team.client.cluster().holders] == [2], ray_head.logs(head, "job")
        (run,) = team.client.runs()
        assert (run.user, len(script.list_starts())) == ("ann", 2)
        (script.folder / "finish").touch()
        assert team.client.wait(run.run).status == "done"
        eventually(lambda: ray_head.status(head, "job") != "RUNNING")
        assert (script.folder / "winner").read_text() == "5"


SLOW_ENGINE = """
import threading


def block_once(frame, event, argument):
    if frame.f_code.co_name == "tell":
        sys.setprofile(None)
        (FOLDER / "blocked").touch()
        threading.Event().wait(75)


sys.setprofile(block_once)
search(gpu=1)
"""


@pytest.mark.soak
def test_an_engine_that_blocks_for_over_a_minute_loses_neither_workers_nor_its_place(tmp_path):
    with start_team(tmp_path, [1]) as team:
        script = Script(team, "ann", SLOW_ENGINE).submit()
        script.finish()
        assert (script.folder / "blocked").exists()
        assert len(script.list_starts()) == TRIALS
        assert "run_failed" not in team.controller.read_output()
        assert "worker_left" not in script.read_log()

"""Whole runs on stand-in GPUs: where the model is built and run, and what a resume and a replay do."""

import json
import shutil

import pytest
import yaml

from ripieno.orchestrator.engine.journal.records import Resumed
from ripieno.orchestrator.records.stored_run_reader import read_run
from ripieno.orchestrator.records.summary.run_outcome_file import load_outcome
from tests.support import standin
from tests.support.device_tasks import KILL_ENGINE, LOG
from tests.support.ray_cluster import NODE, start_ray_cluster

pytestmark = pytest.mark.integration


GPU = "Test GPU"
NO_GPU = {"CUDA_VISIBLE_DEVICES": ""}
OTHER_HOST = "127.0.0.2"  # reachable, but not the address of an interface
STEPS = {"batch_size": 8, "optimizer": {"name": "adamw", "lr": 0.01}}
TRAIN = {"train": {**STEPS, "workers": 2, "quorum": "full", "epochs": 3}}
ONE_WORKER = {"train": {**STEPS, "workers": 1, "epochs": 6}}
FEDLAW = {"aggregation": {"fedlaw": {"epochs": 2}}, "proxy": {"samples": 12}}
AUTOHAS = {"autohas": {"updates": 2, "steps": 1, "candidates": 2, "weights": "kept"}}
SEARCH = {"epochs": 1, "space": {"optimizer.lr": {"choice": [0.1, 0.01]}}, "confirm": {"top": 1, "seeds": 2}}
PARENTS = {**STEPS, "count": 2, "start_epochs": 0.5, "epochs": 0.5}
OTHER_RUNS = {
    "central": {"train": {**TRAIN["train"], "exchange": "central", "checkpoints": {"every": {"epochs": 1}}}},
    "local steps": {"train": {**TRAIN["train"], "local_steps": 3}},
    "fsdp": {"train": {**ONE_WORKER["train"], "trainer": "fsdp"}, "resources": {"per_worker": {"gpu": 2}}},
    "fedlaw": {"federate": {**FEDLAW, "workers": 2, "clients": 4, "rounds": 3, "local": STEPS}},
    "autohas": {"search": {**STEPS, **SEARCH, "workers": 2, "method": AUTOHAS}},
    "merge": {"merge": {"workers": 2, "parents": PARENTS, "method": ["ties", {"fisher": {"samples": 4}}]}},
}
PASSES = {("worker", standin.NAME), ("worker", "cpu")}
"""Where a whole run calls its model. The saved file is checked on the CPU."""


class Project:
    def __init__(self, folder, section, **more):
        self.folder, self.log = folder, folder / "log"
        spec = {"task": "tests.support.device_tasks:Dropping", "tracking": {"enabled": False}, **section, **more}
        (folder / "spec.yaml").write_text(yaml.safe_dump({"resources": {"per_worker": {"gpu": 1}}, **spec}))

    def ripieno(self, *words, env=None, gpu=GPU, status=0):
        self.log.write_text("")
        env = {LOG: str(self.log), **(env or {})}
        found, output = standin.run_ripieno(*words, folder=self.folder, env=env, model_name=gpu)
        assert found == status, output
        return output

    def replay(self, run, **options):
        return json.loads(self.ripieno("replay", run, "--json", **options).splitlines()[-1])

    def run_and_kill(self, name):
        pid = self.folder / "pid"
        options = {"output": self.folder / "killed", "folder": self.folder, "model_name": GPU}
        with standin.start_ripieno("run", "spec.yaml", "--name", name, env={KILL_ENGINE: str(pid)}, **options) as run:
            pid.write_text(str(run.pid))
            assert run.wait() == -9, run.read_output()

    def find(self, event):
        """Return the (role of the process, device) pairs of the last command."""
        lines = map(str.split, self.log.read_text().splitlines())
        return {(process.partition("-")[0], device) for logged_event, process, device in lines if logged_event == event}

    def get_hash(self, run):
        return load_outcome(self.folder / "runs" / run).weights_sha256


def test_only_workers_build_and_run_the_model_and_a_replay_needs_their_device(tmp_path):
    project = Project(tmp_path, TRAIN, deterministic="strict")
    project.ripieno("run", "spec.yaml", "--name", "r")
    assert project.find("build") == {("worker", "-")}
    assert project.find("pass") == PASSES
    assert read_run(tmp_path / "runs" / "r").started.fingerprint["device"] == GPU

    replayed = project.replay("r")
    assert (replayed["exact"], replayed["weights_sha256"]) == (True, project.get_hash("r"))
    assert {device for _, device in project.find("pass")} == {standin.NAME}
    for environment in ({"env": NO_GPU}, {"gpu": "Other GPU"}):
        replayed = project.replay("r", **environment)
        assert (replayed["exact"], replayed["differing"], project.find("pass")) == (False, [], set())
        assert GPU in replayed["unmade"]


@pytest.mark.parametrize("exchange", ["auto", "central"])
def test_by_default_nondeterministic_kernels_train_resume_and_replay_their_decisions(exchange, tmp_path):
    train = {**TRAIN["train"], "epochs": 8, "exchange": exchange}
    project = Project(tmp_path, {"train": train}, task="tests.support.device_tasks:Unrepeatable")
    project.run_and_kill("r")
    project.ripieno("resume", "r")
    assert load_outcome(tmp_path / "runs" / "r").outcome == "done"

    replayed = project.replay("r")
    assert (replayed["exact"], replayed["differing"]) == (False, [])
    assert replayed["weights_sha256"] not in ("", project.get_hash("r"))
    assert "decisions only" in project.ripieno("show", "r")


def test_the_check_reports_an_exception_of_the_task(tmp_path):
    project = Project(tmp_path, {"train": {"workers": 1, "model": {"inputs": 5}}})
    assert "RuntimeError" in project.ripieno("run", "spec.yaml", "--check", status=2)
    assert project.find("pass") == {("worker", standin.NAME)}


@pytest.mark.soak
@pytest.mark.parametrize("name", OTHER_RUNS)
def test_every_verb_runs_its_passes_on_workers_and_replays(name, tmp_path):
    project = Project(tmp_path, OTHER_RUNS[name])
    project.ripieno("run", "spec.yaml", "--name", "r")
    # The delivered file is tried on a CPU, unless only a gang's ranks have ever called the model.
    devices = {standin.NAME} if name == "fsdp" else {standin.NAME, "cpu"}
    assert {device for _, device in project.find("pass")} == devices
    assert "ripieno" not in {process for process, _ in project.find("build")}
    assert project.replay("r")["weights_sha256"] == project.get_hash("r")


@pytest.mark.soak
@pytest.mark.parametrize("exchange", ["auto", "central"])
def test_a_resume_gives_the_same_weights_or_says_that_the_device_has_changed(exchange, tmp_path):
    project = Project(tmp_path, {"train": {**ONE_WORKER["train"], "exchange": exchange}})
    project.ripieno("run", "spec.yaml", "--name", "whole")
    project.run_and_kill("killed")
    shutil.copytree(tmp_path / "runs", tmp_path / "copy")
    assert "other_device" not in project.ripieno("resume", "killed")
    assert project.get_hash("killed") == project.get_hash("whole")
    assert project.find("pass") == PASSES
    records = read_run(tmp_path / "runs" / "killed").journal.records()
    assert [one.fingerprint["device"] for one in records if isinstance(one, Resumed)] == [GPU]

    assert "other_device" in project.ripieno("resume", "killed", "--state=copy", "--set=resources.per_worker.gpu=0")
    replayed = json.loads(project.ripieno("replay", "killed", "--state=copy", "--json").splitlines()[-1])
    assert (replayed["exact"], replayed["differing"]) == (False, [])


@pytest.mark.soak
def test_a_head_without_a_gpu_checks_runs_saves_and_replays_on_the_cluster(tmp_path, monkeypatch):
    project = Project(tmp_path, TRAIN, tracking={"enabled": True})
    monkeypatch.setenv(LOG, str(project.log))  # workers get the environment of their node
    with start_ray_cluster(cpus=0) as cluster:
        cluster.add_node(**{**NODE, "num_cpus": 4, "num_gpus": 2}, node_ip_address=OTHER_HOST)
        head = {"RAY_ADDRESS": cluster.address, **NO_GPU}

        def ripieno(*words):
            output = project.ripieno(*words, env=head)
            assert {process for process, _ in project.find("pass") | project.find("build")} == {"worker"}
            return output

        ripieno("run", "spec.yaml", "--check")
        ripieno("run", "spec.yaml", "--name", "r")
        assert list(tmp_path.rglob("model.pt2"))
        assert json.loads(ripieno("replay", "r", "--json").splitlines()[-1])["weights_sha256"] == project.get_hash("r")
        (tmp_path / "runs" / "r" / "model.safetensors").unlink()
        ripieno("resume", "r")
    assert (tmp_path / "runs" / "r" / "model.safetensors").exists()

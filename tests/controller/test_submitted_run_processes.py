"""The GPUs that a submitted run's processes see, and their stacks through the controller."""

import json
from pathlib import Path

import pytest

from ripieno import Client
from ripieno.orchestrator.controller.engine_processes import get_log_path
from tests.support.forked_command import Command, start_command
from tests.support.remote_worker import wait_until

pytestmark = pytest.mark.e2e
PATIENCE_S = 200

SCRIPT = """
import os, pathlib, sys, time

def record(name):
    pathlib.Path(name).write_text(os.environ.get("CUDA_VISIBLE_DEVICES", "unset"))

def score(config):
    record("trial")
    return {"loss": 0}

def wait_for_end():
    record(sys.argv[1])
    while not os.path.exists(sys.argv[-1]):
        time.sleep(0.1)

if __name__ == "__main__":
    wait_for_end()
"""
CALLBACK = """
import os, ripieno, script, time

class Recorder(ripieno.Callback):
    def on_evaluation(self, run, metrics):
        script.record("callback")

class SlowUpload(ripieno.Callback):
    def on_end(self, run, status, metrics):
        while not os.path.exists("saved"):
            time.sleep(0.1)
"""


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    """Yield the working directory of a controller with one pretended GPU."""
    folder = tmp_path_factory.mktemp("team")
    (folder / "script.py").write_text(SCRIPT)
    (folder / "recording.py").write_text(CALLBACK)
    with Command(
        "tests.support.forked_controller:main",
        json.dumps(["--local"]),
        output=folder / "controller.log",
        folder=folder,
        environment={"RAY_OVERRIDE_RESOURCES": '{"GPU": 1}'},
    ):
        wait_until((folder / "runs/controller/access.json").exists, PATIENCE_S)
        yield folder


@pytest.fixture
def client(folder, monkeypatch):
    monkeypatch.chdir(folder)
    return Client()


def submit(name, gpus=0, **spec):
    spec |= {"resources": {"per_worker": {"gpu": gpus}}, "tracking": {"enabled": False}}
    Path("spec.json").write_text(json.dumps(spec))
    words = ("submit", "spec.json", "--name", name, "--detach")
    with start_command(*words, output=Path("output"), folder=Path.cwd()) as process:
        assert process.wait(PATIENCE_S) == 0, process.read_output()


def finish(client, folder, name):
    """Wait until a run is done, and return its log."""
    wait_until(lambda: client.run(name).status in ("done", "failed"), PATIENCE_S)
    log = get_log_path(folder / "runs/controller", name).read_text()
    assert client.run(name).status == "done", log
    return log


def test_a_command_without_gpus_sees_none_and_its_owner_gets_its_stacks(client, folder):
    submit("without", command=["python", "script.py", "without", "end"])
    printed = []
    try:
        wait_until((folder / "without").exists, PATIENCE_S)
        status = client.execute("stacks", ["without"], (), None, lambda *streams: printed.extend(streams))
    finally:
        (folder / "end").touch()
    assert status == 0, printed
    assert b"wait_for_end" in b"".join(printed)
    assert finish(client, folder, "without").count("gpus_hidden") == 1
    assert (folder / "without").read_text() == ""


@pytest.mark.parametrize(("gpus", "visible"), [(1, "0"), pytest.param(0, "", marks=pytest.mark.soak)])
def test_trials_see_their_reserved_gpus_and_callbacks_see_none(client, folder, gpus, visible):
    search = {"objective": "script:score", "metric": "loss", "method": "grid", "space": {"x": {"choice": [0, 1]}}}
    submit(f"search-{gpus}", gpus, search={**search, "workers": 1}, callbacks=["recording:Recorder"])
    assert finish(client, folder, f"search-{gpus}").count("gpus_hidden") == 1 - gpus
    assert (folder / "trial").read_text() == visible
    assert (folder / "callback").read_text() == ""


def test_the_only_gpu_serves_the_next_run_while_results_are_saved(client, folder):
    search = {"objective": "script:score", "metric": "loss", "method": "grid", "space": {"x": {"choice": [0, 1]}}}
    try:
        submit("saving", 1, search={**search, "workers": 1}, callbacks=["recording:SlowUpload"])
        submit("following", 1, command=["true"])
        finish(client, folder, "following")
        assert client.run("saving").status == "running"
    finally:
        (folder / "saved").touch()
    finish(client, folder, "saving")

"""Real runs on a real Ray whose node runs short of memory. Each scenario has a mount namespace with mocked cgroups."""

import ctypes
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import psutil
import pytest

import ripieno
from ripieno.orchestrator.runs.client.credentials_file import FILE
from tests.support import short_node
from tests.support.forked_command import Command
from tests.support.short_node import LEAK_BYTES, count_leaks, is_alive, list_leaks

pytestmark = [pytest.mark.e2e, pytest.mark.slow, pytest.mark.timeout(600)]

GROUP = Path("/sys/fs/cgroup")
CLONE_NEWNS = 0x20000
COMMON = {"tracking": {"enabled": False}, "times": {"heartbeat_s": 10}}
LEAK = [sys.executable, "-c", "import short_node; short_node.leak()"]
OBJECTIVE = """
import json
import sys
import time
from pathlib import Path

from short_node import is_alive, leak, list_leaks


def score(config):
    with Path(__file__).with_name("starts").open("a") as starts:
        print(config["x"], file=starts)
    if config["x"] == 1:
        leak()
    while not list_leaks() or any(map(is_alive, list_leaks())):
        time.sleep(0.1)
    return {"loss": config["x"]}


if __name__ == "__main__":
    print("RIPIENO_METRICS", json.dumps(score({"x": int(sys.argv[1])})))
"""
TASK = """
import os

import torch
from ripieno import Task
from short_node import leak, list_leaks

calls = 0


class Leaking(Task):
    def model(self):
        return torch.nn.Linear(4, 2)

    def data(self, split):
        x = torch.randn(400, 4, generator=torch.Generator().manual_seed(len(str(split))))
        return torch.utils.data.TensorDataset(x, (x[:, 0] > 0).long())

    def loss(self, model, batch):
        global calls
        calls += model.training
        if calls > 25 and open("/proc/self/comm").read() == "worker-0\\n" and not list_leaks():
            leak()
        return super().loss(model, batch)
"""
CALLBACK = """
from ripieno import Callback
from short_node import leak, list_leaks


class Leaking(Callback):
    def on_evaluation(self, *_):
        if not list_leaks():
            self.beyond_the_reservation = b"x" * 2**30
            leak()
"""


def run_scenario(folder, scenario, *arguments):
    if not shutil.which("unshare") or subprocess.run(["unshare", "-m", "true"], check=False).returncode:
        pytest.skip("needs the right to create a mount namespace")
    if psutil.virtual_memory().total < short_node.TOTAL_BYTES:
        pytest.skip("needs a host that is larger than the mocked container")
    (leaks := folder / "leaks").mkdir()
    shutil.copy(short_node.__file__, folder)
    (folder / "objective.py").write_text(OBJECTIVE)
    (folder / "leaking_task.py").write_text(TASK)
    place = {"output": folder / "output", "folder": folder, "environment": {short_node.LEAKS_VARIABLE: str(leaks)}}
    with Command(f"{__name__}:enter_container", " ".join([scenario.__name__, *arguments]), **place) as command:
        assert command.wait(500) == 0, command.read_output()


def enter_container(words):
    assert ctypes.CDLL(None).unshare(CLONE_NEWNS) == 0
    subprocess.run(["mount", "--make-rprivate", "/"], check=True)
    subprocess.run(["mount", "-t", "tmpfs", "none", GROUP], check=True)
    short_node.create_group(GROUP)
    os.environ.pop("RAY_ADDRESS", None)
    sys.path.insert(0, str(Path.cwd()))
    scenario, *arguments = words.split()
    globals()[scenario](*arguments)


def read_advice(reason):
    """Check the usage that a reason states, and return the reservation that it advises."""
    found = re.search(r"out of memory: it used ([\d.]+) GB.*resources\.per_worker\.memory_gb to ([\d.]+)", reason)
    assert found, reason
    used_gb, advised_gb = map(float, found.groups())
    assert LEAK_BYTES / 1e9 <= used_gb <= advised_gb < 1.5, reason
    return advised_gb


def require_one_failed_trial(outcome):
    assert outcome.outcome == "done", outcome.reason
    trials = ripieno.SearchResult.load(outcome.run).trials.to_pylist()
    failed = [trial for trial in trials if trial["status"] == "failed"]
    assert len(failed) == len(list_leaks()) == 1, failed
    read_advice(failed[0]["cause"])


def search_objective(kind):
    search = {"metric": "loss", "method": "grid", "space": {"x": {"choice": [0, 1, 2]}}}
    if kind == "function":
        search |= {"objective": "objective:score", "workers": 1, "trial_resources": {"cpu": 0.25}}
    else:
        search |= {"command": [sys.executable, "objective.py", "{x}"], "workers": 3, "shared_files": ["starts"]}
    with count_leaks(GROUP):
        require_one_failed_trial(ripieno.run({"search": search, **COMMON}))
    assert sorted(Path("starts").read_text().split()) == ["0", "1", "2"]


def test_only_the_leaking_trial_of_a_shared_worker_fails(tmp_path):
    run_scenario(tmp_path, search_objective, "function")


@pytest.mark.soak
def test_only_the_leaking_trial_of_a_searched_command_fails(tmp_path):
    run_scenario(tmp_path, search_objective, "command")


def search_task():
    search = {"workers": 1, "method": "grid", "epochs": 1, "batch_size": 8}
    search["space"] = {"optimizer.lr": {"choice": [0.1, 0.01, 0.001]}}
    with count_leaks(GROUP):
        require_one_failed_trial(ripieno.run({"task": "leaking_task:Leaking", "search": search, **COMMON}))


@pytest.mark.soak
def test_only_the_leaking_trial_of_a_task_fails(tmp_path):
    run_scenario(tmp_path, search_task)


def fail_and_resume(verb):
    sections = {
        "train": {"workers": 2, "epochs": 3, "batch_size": 8, "quorum": "full"},
        "federate": {"workers": 1, "clients": 4, "rounds": 3, "local": {"batch_size": 20}},
    }
    with count_leaks(GROUP):
        failed = ripieno.run({"task": "leaking_task:Leaking", verb: sections[verb], **COMMON})
        assert failed.outcome == "failed"
        resumed = ripieno.resume(failed.run, resources={"per_worker": {"memory_gb": read_advice(failed.reason)}})
    assert resumed.outcome == "done", resumed.reason
    subprocess.run([sys.executable, "-m", "ripieno", "replay", failed.run], check=True)


@pytest.mark.soak
@pytest.mark.parametrize("verb", ["train", "federate"])
def test_a_leaking_task_fails_and_resumes_with_the_advised_reservation(tmp_path, verb):
    run_scenario(tmp_path, fail_and_resume, verb)


def leak_beside_neighbours():
    from tests.controller.test_nodes import HOLD, eventually, read_tries, speed_up_nodes, start_team

    speed_up_nodes(pytest.MonkeyPatch())
    with start_team(Path.cwd(), []) as team:
        team.add_node("n0", gpus=4, cpus=4)
        eventually(lambda: team.list_states() == {"n0": "ready"})
        neighbours = ["quiet-a", "quiet-b", "quiet-c"]
        for name in neighbours:
            team.submit(name, HOLD)
        eventually(lambda: all(map(read_tries, neighbours)))
        with count_leaks(GROUP):
            team.submit("leaking", command={"args": LEAK, "retries": 1})
            failed = team.client.wait("leaking")
        assert (failed.status, len(list_leaks())) == ("failed", 2)
        assert not any(map(is_alive, list_leaks()))
        team.submit("advised", "true", resources={"per_worker": {"gpu": 1, "memory_gb": read_advice(failed.why)}})
        team.finish("advised", *neighbours)
        assert [read_tries(name) for name in neighbours] == [["n0"]] * 3
        assert [(node.state, node.faults) for node in team.client.nodes() if node.cpus] == [("ready", [])]


@pytest.mark.soak
def test_a_leaking_command_uses_up_its_retries_and_its_neighbours_go_on(tmp_path):
    run_scenario(tmp_path, leak_beside_neighbours)


def leak_in_an_engine():
    from tests.support.controller_deployment import eventually

    Path("leaking_callback.py").write_text(CALLBACK)
    common = {**COMMON, "resources": {"per_worker": {"cpu": 0.25}}}
    quiet = ["sh", "-c", "echo started >> starts; while [ ! -e finish ]; do sleep 0.1; done"]
    leaking = {"task": "leaking_task:Leaking", "train": {"workers": 1, "epochs": 1, "batch_size": 100}}
    # The tests' fork server would start the controller outside this container.
    with subprocess.Popen([sys.executable, "-m", "ripieno", "controller", "--local", "--stop-engines"]) as controller:
        try:
            eventually(Path("runs", "controller", FILE).exists)
            client = ripieno.Client()
            client.submit({"command": quiet, **common}, name="quiet")
            eventually(Path("starts").exists)
            with count_leaks(GROUP):
                client.submit({**leaking, "callbacks": ["leaking_callback:Leaking"], **common}, name="leaking")
                eventually(lambda: client.run("leaking").status == "failed")
            assert "main process ran out of memory" in client.run("leaking").why
            assert [is_alive(pid) for pid in list_leaks()] == [False]
            client.resume("leaking")
            Path("finish").touch()
            assert [client.wait(run).status for run in ("leaking", "quiet")] == ["done", "done"]
            assert Path("starts").read_text() == "started\n"
        finally:
            controller.terminate()


def test_a_leaking_engine_ends_alone_and_its_run_resumes(tmp_path):
    run_scenario(tmp_path, leak_in_an_engine)


def fill_from_outside():
    from threading import Thread

    from tests.support.controller_deployment import eventually

    def fill():
        eventually(Path("pid").exists)
        short_node.write_usage(GROUP, short_node.TOTAL_BYTES)
        eventually(lambda: not is_alive(int(Path("pid").read_text())))
        short_node.write_usage(GROUP, 0)

    Thread(target=fill, daemon=True).start()
    script = "[ -e pid ] || { echo $$ > next; mv next pid; exec sleep 400; }"
    outcome = ripieno.run({"command": {"args": ["sh", "-c", script], "retries": 0}, **COMMON})
    assert outcome.outcome == "done", outcome.reason


@pytest.mark.soak
def test_a_run_that_ray_kills_for_another_programs_memory_is_told_so_and_restarts(tmp_path):
    run_scenario(tmp_path, fill_from_outside)
    assert "Ray's memory monitor" in (tmp_path / "output").read_text()

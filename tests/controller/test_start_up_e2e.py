"""Trouble before a submitted run's work begins, under a real controller on Ray."""

import os
import time
from contextlib import suppress
from itertools import count
from pathlib import Path

import psutil
import pytest

from ripieno.orchestrator.controller.engine_processes import get_start_report_path
from ripieno.orchestrator.controller.run_queue import Queue
from ripieno.orchestrator.runs.client.errors import Refused
from ripieno.orchestrator.runtime.workers.start_report import load_start_report
from tests.cli.test_commands import ripieno
from tests.controller.test_nodes import HOLD, NOTE, _start_nodes_quickly, read_tries, speed_up_nodes, start_team  # noqa: F401
from tests.support.controller_deployment import PATIENCE_S, eventually
from tests.support.remote_worker import wait_until

pytestmark = [pytest.mark.e2e, pytest.mark.slow, pytest.mark.filterwarnings("ignore"), pytest.mark.timeout(1500)]

STALL = """
import os, sys, time

parent = os.getppid()
if "default_worker.py" in " ".join(sys.orig_argv[:3]):
    while os.getppid() == parent:
        time.sleep(0.5)
    os._exit(1)
"""
TIMES = {"heartbeat_s": 10, "patience_s": 30}
TASK = {"task": "node_work:Held"}
TRAIN = {**TASK, "train": {"workers": 1, "epochs": 1, "batch_size": 8}}
SPACE = {"x": {"choice": [*range(60)]}}
VERBS = {
    "command": {"script": HOLD},
    "train": TRAIN,
    "federate": {**TASK, "federate": {"workers": 1, "clients": 100, "rounds": 1}},
    "search": {
        "search": {"objective": "node_work:score", "metric": "loss", "method": "grid", "workers": 1, "space": SPACE}
    },
    "merge": {**TASK, "merge": {"workers": 1, "sources": ["run:one", "run:two"]}},
    "compress": {**TASK, "compress": {"workers": 1, "start": "run:one", "method": "round", "max_loss": 0.9}},
    "predict": {**TASK, "predict": {"workers": 1, "start": "run:one"}},
}


def add_stalling_node(team):
    """Add a node on which Ray's workers stop starting once it is in service, as with a hung mount."""
    (folder := Path("stall").resolve()).mkdir()
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("PYTHONPATH", str(folder), prepend=os.pathsep)
        team.add_node("bad")
    eventually(lambda: team.list_states().get("bad") == "ready")
    (folder / "sitecustomize.py").write_text(STALL)


def list_faults(team):
    return {(fault.kind, fault.verdict) for node in team.client.nodes() if node.name == "bad" for fault in node.faults}


def await_blame(team):
    eventually(lambda: list_faults(team) or team.client.run("run").status == "failed")
    assert list_faults(team), team.client.run("run").why


@pytest.mark.parametrize("verb", ["command", pytest.param("train", marks=pytest.mark.soak)])
def test_a_run_leaves_a_node_that_starts_nothing(tmp_path, verb):
    with start_team(tmp_path, [1]) as team:
        team.submit("busy", HOLD)
        eventually(lambda: read_tries("busy"))
        add_stalling_node(team)
        work = {"script": NOTE} if verb == "command" else TRAIN
        team.submit("run", **work, times=TIMES, schedule={"requeue": False, "retries": 0})
        await_blame(team)
        team.finish("busy")
        if verb == "command":  # a Task's dry run has left the node, but training needs a real GPU
            team.finish("run")
            assert read_tries("run") == ["n0"]
        eventually(lambda: list_faults(team) == {("start", "open")})
        assert team.list_states() == {"n0": "ready", "bad": "cordoned"}


@pytest.mark.soak
def test_a_drain_onto_such_a_node_does_not_fail_the_run(tmp_path):
    with start_team(tmp_path, [1]) as team:
        team.submit("run", HOLD, times=TIMES)
        eventually(lambda: read_tries("run"))
        add_stalling_node(team)
        assert ripieno("controller", "drain", "n0")[0] == 0
        eventually(lambda: team.find_nodes("run") == {"bad"})
        team.client.release_nodes("n0")
        await_blame(team)
        team.finish("run")
        assert read_tries("run") == ["n0", "n0"]


@pytest.mark.soak
def test_an_elastic_run_gives_up_such_a_node_and_goes_on(tmp_path):
    with start_team(tmp_path, [1]) as team:
        search = {
            **VERBS["search"]["search"],
            "workers": {"min": 1, "max": 2},
            "method": "random",
            "trials": 4000,
            "space": {"x": {"log": [1, 100]}},
        }
        team.submit("run", search=search, times=TIMES)
        eventually(lambda: read_tries("search"))
        queue = Queue(tmp_path / "runs")
        engine = queue.get("run").pid
        add_stalling_node(team)
        await_blame(team)
        eventually(lambda: team.find_nodes("run") == {"n0"})
        assert (queue.get("run").status, queue.get("run").pid) == ("running", engine)


class Sweep:
    """Stops a run ever later in its start, by a cancel and by a drain in turn."""

    def __init__(self, team):
        self._team = team
        self._queue = Queue(Path("runs").resolve())

    def has_begun(self, run):
        return load_start_report(get_start_report_path(self._queue.folder, run)).has_begun

    def wait_for(self, run, *statuses):
        wait_until(lambda: self._queue.get(run).status in (*statuses, "done", "failed"), PATIENCE_S)
        entry = self._queue.get(run)
        assert (entry.status != "failed", entry.deaths) == (True, 0), entry.why
        return entry

    def stop_at_each_delay(self, start):
        """Repeat until the run that `start` returns has begun its work before the stop. Return that run."""
        client = self._team.client
        for step in count():
            run = start(step)
            self.wait_for(run, "running")
            time.sleep(1.5**step - 1)
            if step % 2:
                client.cordon_nodes("n0", drain=True)
                self.wait_for(run, "waiting")
            with suppress(Refused):  # it is done
                client.cancel(run)
            self.wait_for(run, "cancelled")
            client.release_nodes("n0")
            if self.has_begun(run):
                break
        print(f"{run} began after {step} stops")
        return run

    def kill_at_work(self, run):
        """Leave a cancelled run with results that no snapshot has, which its next start must recompute."""
        client = self._team.client
        client.resume(run)
        self.wait_for(run, "running")
        eventually(lambda: client.run(run).done)
        client.cordon_nodes("n0")
        psutil.Process(self._queue.get(run).pid).kill()
        client.cancel(run)
        self.wait_for(run, "cancelled")
        client.release_nodes("n0")


@pytest.mark.soak
class TestOnOneCluster:
    @pytest.fixture(scope="class")
    @staticmethod
    def team(tmp_path_factory):
        with pytest.MonkeyPatch.context() as patch:
            speed_up_nodes(patch)
            with start_team(tmp_path_factory.mktemp("sweep"), [0]) as team:
                yield team

    @pytest.mark.parametrize("verb", VERBS)
    def test_a_stop_at_any_time_of_a_start_or_a_resume_fails_no_run(self, team, verb):
        for source in (name for name in ("one", "two") if f"run:{name}" in str(VERBS[verb])):
            team.finish(team.submit(source, gpu=0, **TASK, train={"workers": 1, "epochs": 1, "batch_size": 1000}))
        Path("finish").unlink(missing_ok=True)
        sweep = Sweep(team)
        run = sweep.stop_at_each_delay(lambda step: team.submit(f"{verb}-{step}", gpu=0, **VERBS[verb]))
        if verb == "train":
            sweep.kill_at_work(run)
        if team.client.run(run).status != "done":
            sweep.stop_at_each_delay(lambda step: team.client.resume(run).run)
        if team.client.run(run).status != "done":
            team.client.resume(run)
        team.finish(run)

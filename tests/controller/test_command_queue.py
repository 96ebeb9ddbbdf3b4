"""Unmodified training scripts are queued, preempted, restarted from their own checkpoints and finished."""

import json
import os
import re
import shutil
import sys
from importlib.util import find_spec
from pathlib import Path

import pytest
import torch
from mlflow import MlflowClient

from benchmarks.testbed import Hosts, find_missing_requirement
from benchmarks.testbed.ray_cluster import ROOT, RayCluster
from ripieno.orchestrator.controller.run_queue import Queue
from tests.support.forked_command import Command, start_command
from tests.support.remote_worker import wait_until

pytestmark = pytest.mark.e2e


SCRIPTS = Path(__file__).parents[1] / "support" / "user_scripts"
PATIENCE_S = 400
CONTROLLER = "tests.support.preempting_controller"


def preempt_and_finish(ripieno, folder, script, nodes, cpus):
    """Return the hosts of the script's ranks, after checking its starts and its MLflow run."""
    run, hold, state = script.removesuffix(".py"), folder / "hold", folder / "runs"
    shutil.copy(SCRIPTS / script, folder)
    hold.touch()
    size = ["--detach", "--nodes", str(nodes), "--cpus", str(cpus)]
    ripieno("submit", "--name", run, *size, "--", "python", script, "{checkpoint_dir}", str(hold))
    queue = Queue(state, "")

    def is_held():
        assert queue.get(run).status != "failed", ripieno("logs", run)
        return len(list((state / run / "checkpoints").glob("held-*"))) == nodes

    wait_until(is_held, PATIENCE_S)
    urgent = ["--name", f"before-{run}", "--priority", "5", "--set", "tracking.enabled=false"]
    ripieno("submit", *urgent, *size, "--", "rm", "-f", str(hold))
    wait_until(lambda: queue.get(run).status in ("done", "failed"), PATIENCE_S)
    log = ripieno("logs", run)
    assert (queue.get(run).status, queue.get(run).evictions) == ("done", 1), log

    starts = re.findall(r"rank (\d) of (\d) on (\S+) starts at step (\d+)", log)
    expected = [(str(rank), str(nodes), step) for rank in range(nodes) for step in ("0", "6")]
    assert sorted((rank, ranks, step) for rank, ranks, _, step in starts) == expected

    client = MlflowClient(f"sqlite:///{folder}/mlflow.db")
    runs = client.search_runs([experiment.experiment_id for experiment in client.search_experiments()])
    assert all("ripieno.run" in each.data.tags for each in runs)
    (tracked,) = [each for each in runs if each.data.tags["ripieno.run"] == run]
    assert (tracked.info.status, tracked.data.tags["exit_code"]) == ("FINISHED", "0")
    assert tracked.data.params["seed"] in ("1234", "42")  # the script's
    assert sorted(point.step for point in client.get_metric_history(tracked.info.run_id, "loss")) == [*range(1, 13)]
    return {host for _, _, host, _ in starts}


@pytest.mark.soak
@pytest.mark.parametrize(("script", "library"), [("ddp.py", "torch"), ("zero_stage_2.py", "deepspeed")])
def test_a_script_is_preempted_and_finished_on_one_host(tmp_path, script, library):
    if find_spec(library) is None:
        pytest.skip(f"needs {library}")

    def ripieno(*words):
        (output := tmp_path / "output").unlink(missing_ok=True)
        with start_command(*words, output=output, folder=tmp_path) as process:
            assert process.wait(PATIENCE_S) == 0, process.read_output()
            return process.read_output()

    words = json.dumps(["controller", "--local"])
    with Command(f"{CONTROLLER}:serve", words, output=tmp_path / "controller.log", folder=tmp_path):
        wait_until((tmp_path / "runs/controller/access.json").exists)
        preempt_and_finish(ripieno, tmp_path, script, 2, len(os.sched_getaffinity(0)))


@pytest.mark.soak
@pytest.mark.timeout(1200)
@pytest.mark.skipif(bool(find_missing_requirement()), reason=find_missing_requirement())
def test_ddp_and_transformers_scripts_are_preempted_and_finished_on_three_hosts():
    with Hosts(3) as hosts:
        RayCluster(hosts, [1, 1, 1])
        (folder := hosts.folder / "project").mkdir()

        def ripieno(*words):
            (output := folder / "output").unlink(missing_ok=True)
            assert hosts[0].start(["ripieno", *words], log=output, cwd=folder).wait() == 0, output.read_text()
            return output.read_text()

        start = f"import sys; sys.path.append({str(ROOT)!r}); from {CONTROLLER} import serve; serve('[\"controller\"]')"
        hosts[0].start(["python", "-c", start], log=folder / "controller.log", cwd=folder)
        wait_until((folder / "runs/controller/access.json").exists, PATIENCE_S)
        for script in ("ddp.py", "trainer.py"):
            assert preempt_and_finish(ripieno, folder, script, 3, 3) == {host.name for host in hosts}

        torchrun = [sys.executable, "-m", "torch.distributed.run", "--master-addr=127.0.0.1", "--nproc-per-node=3"]
        assert hosts[1].start([*torchrun, "ddp.py", ".", "none"], log=folder / "output", cwd=folder).wait() == 0
        uninterrupted, preempted = (torch.load(each / "last.pt") for each in (folder, folder / "runs/ddp/checkpoints"))
        torch.testing.assert_close(preempted[1], uninterrupted[1], rtol=0, atol=0)

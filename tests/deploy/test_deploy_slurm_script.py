"""deploy/slurm.sh trains with real Python, Ray and Ripieno. Only `srun` and `scontrol` are stand-ins."""

import json
import os
import shutil
import signal
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

import psutil
import pytest
from safetensors.torch import load_file

from ripieno.orchestrator.engine.core.messages import EventBatch, Result
from ripieno.orchestrator.engine.journal.reader import JournalReader
from ripieno.orchestrator.records.summary.run_outcome_file import load_outcome
from tests.support import paced_task
from tests.support.own_loops import plain_ddp
from tests.support.ray_environment import make_ray_home
from tests.support.remote_worker import wait_until
from tests.support.slurm_stand_in import SRUN, make_job_variables

pytestmark = pytest.mark.e2e


SCRIPT = Path(__file__).parents[2] / "deploy" / "slurm.sh"
PATIENCE_S = 200
EPOCHS, STEPS_PER_EPOCH = 20, 4
TRAIN = {"workers": 1, "batch_size": 16, "epochs": EPOCHS, "optimizer": {"name": "sgd", "lr": 0.5}}
SPEC = {"task": "paced_task:Paced", "train": TRAIN, "tracking": {"enabled": False}, "times": {"snapshot_s": 0.5}}


@pytest.fixture
def sbatch(tmp_path):
    """Start the script as a job in tmp_path, with its output in job.log."""
    shutil.copy(paced_task.__file__, tmp_path)
    (tmp_path / "train.yaml").write_text(json.dumps(SPEC))
    srun = tmp_path / "bin" / "srun"
    srun.parent.mkdir()
    srun.write_text(f"#!{sys.executable} -IS\n{SRUN}")
    srun.chmod(0o755)
    environment = {
        "PATH": os.pathsep.join([str(srun.parent), str(Path(sys.executable).parent), os.environ["PATH"]]),
        "PACE": str(tmp_path / "pace"),
        "RAY_USAGE_STATS_ENABLED": "0",
        **make_ray_home(tmp_path),
    }
    jobs = []

    def sbatch(work=("train.yaml",), nodes=1):
        words = ["bash", SCRIPT, "--name", "first", "--resume", *work]
        variables = environment | make_job_variables(os.getpid(), nodes)
        with (tmp_path / "job.log").open("a") as log:
            jobs.append(subprocess.Popen(words, cwd=tmp_path, env=variables, stdout=log, stderr=log))
        return jobs[-1]

    yield sbatch
    for job in jobs:
        if job.poll() is None:
            for process in [*psutil.Process(job.pid).children(recursive=True), job]:
                with suppress(psutil.NoSuchProcess):
                    process.kill()
            job.wait()


def count_results(run):
    if not list((run / "journal").glob("*")):
        return 0
    batches = (record for record in JournalReader(run / "journal").records() if isinstance(record, EventBatch))
    return sum(isinstance(event, Result) for batch in batches for event in batch.events)


def require_trained(run):
    outcome = load_outcome(run)
    assert (outcome.outcome, outcome.rounds) == ("done", EPOCHS * STEPS_PER_EPOCH)
    task = paced_task.Paced()
    model = task.model()
    model.load_state_dict(load_file(outcome.model_file))
    inputs, labels = task.data("other").tensors
    assert (model(inputs).argmax(1) == labels).float().mean() > 0.85


def test_a_job_trains_to_the_end_and_removes_rays_folder(sbatch, tmp_path):
    assert sbatch().wait(PATIENCE_S) == 0, (tmp_path / "job.log").read_text()
    require_trained(tmp_path / "runs" / "first")
    assert not Path(f"/tmp/ripieno-{os.getpid()}").exists()


@pytest.mark.soak
def test_the_same_command_resumes_a_job_that_reached_its_time_limit(sbatch, tmp_path):
    run, log = tmp_path / "runs" / "first", tmp_path / "job.log"
    (tmp_path / "pace").touch()
    job = sbatch()
    wait_until(lambda: job.poll() is not None or count_results(run) > 3, PATIENCE_S)
    job.terminate()
    assert job.wait(PATIENCE_S) == 130, log.read_text()
    stopped = load_outcome(run)
    assert stopped.outcome == "interrupted"
    assert 0 < stopped.rounds < EPOCHS * STEPS_PER_EPOCH

    (tmp_path / "pace").unlink()
    assert sbatch().wait(PATIENCE_S) == 0, log.read_text()
    require_trained(run)


@pytest.mark.soak
@pytest.mark.timeout(600)
@pytest.mark.parametrize("parameters", ["(null)", "send_user_signal"])
def test_a_preempted_script_saves_on_both_nodes_and_repeats_no_step(sbatch, tmp_path, parameters):
    scontrol, log = tmp_path / "bin" / "scontrol", tmp_path / "job.log"
    scontrol.write_text(f"#!/bin/sh\necho 'PreemptType = preempt/qos'\necho 'PreemptParameters = {parameters}'\n")
    scontrol.chmod(0o755)
    shutil.copy(plain_ddp.__file__, tmp_path / "train.py")
    work = ["--nodes", "2", "--cpus", "8", "--set", "tracking.enabled=false", "--", "python", "train.py"]
    job = sbatch(work, nodes=2)
    wait_until(lambda: job.poll() is not None or (tmp_path / "waits").exists(), PATIENCE_S)
    assert job.poll() is None, log.read_text()
    if parameters == "send_user_signal":
        job.terminate()
    else:
        (srun,) = (child for child in psutil.Process(job.pid).children() if child.name() == "srun")
        srun.send_signal(signal.SIGUSR2)
    assert job.wait(PATIENCE_S) == 130, log.read_text()
    if parameters != "send_user_signal":
        commands = (tmp_path / "bin" / "preempted").read_text().splitlines()
        assert sum(command.split()[1:] == ["train.py"] for command in commands) == 2, "a rank and its loader's worker"

    assert sbatch(work, nodes=2).wait(PATIENCE_S) == 0, log.read_text()
    assert list(map(int, (tmp_path / "steps").read_text().split())) == list(range(1, plain_ddp.STEPS + 1))
    assert float((tmp_path / "weight").read_text()) == -plain_ddp.STEPS

"""deploy/slurm.sh trains with real Python, Ray and Ripieno. Only `srun` is a stand-in."""

import json
import os
import shutil
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

import psutil
import pytest
from safetensors.torch import load_file

from ripieno.orchestrator.engine.core.messages import EventBatch, Result
from ripieno.orchestrator.engine.journal.reader import JournalReader
from ripieno.orchestrator.runtime.summary.run_outcome_file import load_outcome
from tests.support import paced_task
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
    """Start the script as a one-node job in tmp_path, with its output in job.log."""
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
        **make_job_variables(os.getpid(), 1),
    }
    jobs = []

    def sbatch():
        words = ["bash", SCRIPT, "train.yaml", "--name", "first", "--resume"]
        with (tmp_path / "job.log").open("a") as log:
            jobs.append(subprocess.Popen(words, cwd=tmp_path, env=environment, stdout=log, stderr=log))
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

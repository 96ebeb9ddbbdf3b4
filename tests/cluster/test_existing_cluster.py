"""A user's whole setup: the wheel on conda's Python with the oldest Ray, an autoscaler, a bucket and MLflow's login."""

import json
import os
import shutil
import subprocess
import sys
import time
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest
from huggingface_hub import constants, snapshot_download

from ripieno.orchestrator.engine.core.messages import EventBatch, Left, Result
from ripieno.orchestrator.engine.journal.reader import JournalReader
from ripieno.orchestrator.engine.journal.records import Resumed
from ripieno.orchestrator.records.summary.run_outcome_file import load_outcome
from ripieno.orchestrator.runs.replay.restore_backup import fetch_run
from tests.support.autoscaling_cluster import autoscaling_cluster, node_type
from tests.support.mlflow_server import MlflowServer
from tests.support.remote_worker import wait_until
from tests.support.s3_server import s3_server

pytestmark = [pytest.mark.e2e, pytest.mark.soak, pytest.mark.timeout(2400)]

ROOT = Path(__file__).parents[2]
PATIENCE_S, OUTAGE_S = 900.0, 60.0
PACED = """

class Paced(Reference):
    def loss(self, model, batch):
        import os, time
        if model.training and os.path.exists(os.environ["PACE"]):
            time.sleep(5)
        return super().loss(model, batch)
"""
SPEC = {
    "task": "task:Paced",
    "train": {
        "workers": 2,
        "exchange": "collective",
        "batch_size": 1,
        "epochs": 0.08,
        "optimizer": {"name": "adamw", "lr": 0.003},
        "registered_as": "reference@best",
    },
    "evaluation_batch_size": 10,
    "times": {"snapshot_s": 10},
}
SCORE = """
import json, mlflow, ray, ripieno, sys, task, torch, transformers
assert ripieno.__file__.startswith(sys.prefix) and ray.__version__.startswith("2.55.")
(tokens,) = task.Reference().data(ripieno.Split.TEST).tensors
tuned = mlflow.transformers.load_model("models:/reference@best", return_type="components")["model"]
base = transformers.AutoModelForCausalLM.from_pretrained(task.BASE)
with torch.no_grad():
    losses = [sum(m.eval()(input_ids=t, labels=t).loss.item() for t in tokens.split(10)) / 5 for m in (tuned, base)]
runs = mlflow.search_runs(search_all_experiments=True, output_format="list")
print(json.dumps([*losses, [run.info.status for run in runs], len(mlflow.search_model_versions())]))
"""


@pytest.fixture
def programs(tmp_path):
    """The `bin` folder of the oldest supported environment, with the wheel built from the sdist."""
    if not (prefix := os.environ.get("RIPIENO_TEST_OLDEST")):
        if not shutil.which("micromamba"):
            pytest.skip("needs micromamba")
        subprocess.run([ROOT / ".ci/environment", "oldest", prefix := tmp_path / "conda"], check=True)
    return Path(prefix, "bin")


def list_events(records):
    return [event for record in records if isinstance(record, EventBatch) for event in record.events]


def count_gradients(records):
    return sum(
        event.metrics.get("gradients", {"loss", "norm2"} <= event.metrics.keys())
        for event in list_events(records)
        if isinstance(event, Result)
    )


def read_manifest(s3):
    try:
        return s3.read("runs/reference/journal/manifest.json")
    except OSError:  # replaced during the read
        return b""


class Job:
    """A `ray job submit`, whose state folder is on the head's disk."""

    def __init__(self, cluster, project):
        self.cluster, self._log = cluster, cluster.folder / "job.log"
        words = [cluster.ray, "job", "submit", "--address", cluster.jobs_url, "--working-dir", ".", "--"]
        words += ["ripieno", "run", "train.json", "--name", "reference", "--resume"]
        with self._log.open("w") as log:
            environment = os.environ | cluster.environment | {"RAY_ADDRESS": cluster.jobs_url}
            self.process = subprocess.Popen(words, cwd=project, env=environment, stdout=log, stderr=log)

    def find_journal(self):
        found = self.cluster.folder.glob("r/session_latest/ripieno-*/runs/reference")
        return next(found, self.cluster.folder) / "journal"

    def read_records(self):
        return list(JournalReader(self.find_journal()).records())

    def wait_for(self, condition):
        wait_until(lambda: time.sleep(0.5) or self.process.poll() is not None or condition(), PATIENCE_S)
        assert self.process.poll() is None

    def wait_for_progress(self):
        before = count_gradients(self.read_records())
        self.wait_for(lambda: count_gradients(self.read_records()) >= before + 4)

    def close(self):
        self.process.kill()
        self.process.wait()
        print(self._log.read_text())


@contextmanager
def submit_to_new_cluster(programs, project, idle_s=15):
    with ExitStack() as stack:
        types = {"spot": node_type(3, count=2)}
        cluster = stack.enter_context(autoscaling_cluster(types, jobs=True, programs=programs, idle_s=idle_s))
        assert not cluster.list_workers(ever=True)
        stack.callback((job := Job(cluster, project)).close)
        yield job


def test_a_job_starts_a_node_trains_and_gives_the_node_back(tmp_path):
    """The same route without faults, in this environment."""
    project = tmp_path / "project"
    project.mkdir()
    shutil.copy(ROOT / "tests/compat/compat_task.py", project)
    storage = str(tmp_path / "storage")
    train = {"workers": 2, "exchange": "collective", "batch_size": 10, "epochs": 4}
    train["optimizer"] = {"name": "adamw", "lr": 0.02}
    spec = {"task": "compat_task:Tiny", "train": train, "storage": storage, "tracking": {"enabled": False}}
    (project / "train.json").write_text(json.dumps(spec))
    with submit_to_new_cluster(Path(sys.executable).parent, project, idle_s=5) as job:
        assert job.process.wait(PATIENCE_S) == 0
        assert job.cluster.list_workers(ever=True)
        wait_until(lambda: not job.cluster.list_workers(), PATIENCE_S)
    assert fetch_run(storage, "reference", tmp_path / "restored") == ()
    outcome = load_outcome(tmp_path / "restored/reference")
    assert outcome.outcome == "done"
    assert outcome.metrics["test_accuracy"] > 0.6


@pytest.mark.usefixtures("hub")
def test_a_job_survives_an_outage_a_drain_and_the_loss_of_its_head(tmp_path, programs, monkeypatch, request):
    snapshot_download(
        "distilbert/distilgpt2", allow_patterns=["*.json", "*.txt", "*.safetensors"], ignore_patterns="*/*"
    )
    (project := tmp_path / "project").mkdir()
    (project / "task.py").write_text((ROOT / "examples/fine_tuning/task.py").read_text() + PACED)
    (mlflow := MlflowServer(tmp_path, login=True, python=programs / "python")).start()
    request.addfinalizer(mlflow.stop)
    with s3_server() as s3:
        wait_until(mlflow.healthy, PATIENCE_S)
        (project / "train.json").write_text(json.dumps({**SPEC, "storage": s3.uri, "tracking": {"uri": mlflow.uri}}))
        pace = tmp_path / "pace"
        variables = {"PACE": str(pace), "HF_HUB_CACHE": constants.HF_HUB_CACHE, "HF_HUB_OFFLINE": "0", "PYTHONPATH": ""}
        for name, value in (variables | s3.environment | mlflow.credentials).items():
            monkeypatch.setenv(name, value)

        with submit_to_new_cluster(programs, project) as job:
            job.wait_for(job.read_records)
            pace.touch()
            job.wait_for_progress()
            with s3.outage():
                time.sleep(OUTAGE_S - 10)
                job.wait_for_progress()
                time.sleep(10)
            (drained,) = job.cluster.list_workers()
            job.cluster.drain(drained)
            job.wait_for(lambda: any(isinstance(event, Left) for event in list_events(job.read_records())))
            job.wait_for(lambda: drained not in job.cluster.list_workers())
            job.wait_for_progress()
            trained = count_gradients(job.read_records())
            segment = max(job.find_journal().glob("segment-*")).name.partition(".")[0].encode()
            job.wait_for(lambda: segment in read_manifest(s3))
        pace.unlink()

        with submit_to_new_cluster(programs, project) as job:
            assert job.process.wait(PATIENCE_S) == 0
            wait_until(lambda: not job.cluster.list_workers(), PATIENCE_S)
        assert fetch_run(s3.uri, "reference", tmp_path / "restored") == ()

    outcome = load_outcome(tmp_path / "restored/reference")
    assert outcome.outcome == "done"
    assert outcome.model_file.exists()
    records = list(JournalReader(outcome.folder / "journal").records())
    assert count_gradients(records[: [type(record) for record in records].index(Resumed)]) >= trained
    monkeypatch.setenv("MLFLOW_TRACKING_URI", mlflow.uri)
    printed = subprocess.check_output([programs / "python", "-c", SCORE], cwd=project, text=True)
    print(printed)
    loss, pretrained_loss, statuses, versions = json.loads(printed.splitlines()[-1])
    assert loss == pytest.approx(outcome.metrics["test_loss"], rel=1e-4)
    assert loss < pretrained_loss - 0.1
    assert (statuses, versions) == (["FINISHED"], 1)

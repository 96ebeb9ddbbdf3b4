"""`ray job submit` to a cluster with token authentication: jobs are stopped, killed and resubmitted."""

from __future__ import annotations

import json
import subprocess
from collections.abc import Iterator
from dataclasses import asdict
from pathlib import Path

import psutil
import pytest

from ripieno.cluster.forkserver import FORK_SERVER_ENV
from ripieno.cluster.launchers import RayJobs
from ripieno.orchestrator.controller.engine_processes import Engines, RayJobEngines
from ripieno.orchestrator.engine.storage.run_folder import RunFolder
from ripieno.orchestrator.records.summary.run_outcome_file import load_outcome
from ripieno.orchestrator.runs.lifecycle.run_lifecycle import resume
from tests.contract.test_engine_launchers import EnginesContract
from tests.runs.test_kill_and_resume import RUN, have_exited, require_ended_as_its_replay, results, ripieno, until
from tests.support.digits_runs import open_inline_pool
from tests.support.fork_server import get_fork_server
from tests.support.forked_command import start_command
from tests.support.ray_environment import ray_environment
from tests.support.ray_head import ROOT, Head, logs, ray_head, status, stop, submit
from tests.support.throttled_task import HOLD, PACE
from tests.support.tracked_runs import sqlite_uri

pytestmark = pytest.mark.e2e


EXAMPLE = "examples/fashion_mnist/train.yaml"
OVER = ("SUCCEEDED", "FAILED", "STOPPED")


@pytest.fixture(scope="module")
def head(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Head]:
    pace = tmp_path_factory.mktemp("pace") / "pace"
    with ray_head(**{PACE: str(pace), FORK_SERVER_ENV: json.dumps(asdict(get_fork_server()))}) as head:
        yield head


class Training:
    """A digits run as a Ray job, always with the same command line. It is throttled until released."""

    def __init__(self, head: Head, folder: Path) -> None:
        self.head, self.state, self.run = head, folder / "runs", folder / "runs" / RUN
        self.spec = folder / "train.yaml"
        self.spec.write_text(
            f"""
            task: tests.support.throttled_task:Paced
            train:
              {{workers: 2, batch_size: 20, quorum: dynamic, epochs: 4, optimizer: {{name: sgd, lr: 0.1}}}}
            resources: {{per_worker: {{cpu: 0.5}}}}
            state: {self.state}
            """
        )
        self.pace = Path(head.environment[PACE])
        sqlite_uri(folder)

    def submitted(self, *options: str) -> subprocess.CompletedProcess[str]:
        return submit(self.head, ripieno("run", str(self.spec), "--name", RUN, "--resume"), *options)

    def held(self, job: str, *options: str, since: int) -> psutil.Process:
        """Submit the job, block it once it has more results than given, and return its engine."""
        self.pace.write_text("")
        submitted = self.submitted("--no-wait", "--submission-id", job, *options)
        assert submitted.returncode == 0, submitted.stdout
        try:
            until(lambda: results(self.run) > since)
        except AssertionError as error:
            raise AssertionError(f"{error}; the job said:\n{logs(self.head, job)}") from None
        self.pace.write_text(HOLD)
        lock = RunFolder(self.run).journal / "lock"
        return psutil.Process(int(lock.read_text().splitlines()[-1].split()[0]))

    def snapshots(self) -> int:
        return len(list(RunFolder(self.run).snapshots.iterdir()))


@pytest.mark.timeout(900)  # machines may be busy
@pytest.mark.parametrize("as_a_job", [pytest.param(True, marks=pytest.mark.soak), False], ids=["as a job", "here"])
def test_a_stopped_job_writes_a_snapshot_and_can_be_resumed(head: Head, tmp_path: Path, as_a_job: bool) -> None:
    """It resumes with the same command line, or from anywhere that its folder is visible."""
    training = Training(head, tmp_path)
    driver = training.held("by-default", since=10)
    early = training.snapshots()
    stop(head, "by-default")
    until(lambda: have_exited([driver]))
    until(lambda: status(head, "by-default") in OVER)
    assert training.snapshots() > early, "SIGKILL comes 3 s after SIGTERM"

    training.pace.unlink()
    if as_a_job:
        job = training.submitted()
        assert job.returncode == 0, job.stdout[-4000:]
    else:
        resume(training.run, open_pool=open_inline_pool, fork_server=get_fork_server())
    require_ended_as_its_replay(training.state)
    outcome = load_outcome(training.run)
    assert outcome is not None
    assert outcome.mlflow_run_id


class TestJobs(EnginesContract):
    """Engines that a controller starts so."""

    @pytest.fixture
    def engines(self, head: Head, tmp_path: Path) -> Iterator[Engines]:
        with ray_environment(**{name: head.environment[name] for name in ("RAY_AUTH_MODE", "RAY_AUTH_TOKEN_PATH")}):
            yield RayJobEngines(tmp_path, RayJobs(head.address), (), dict)


@pytest.mark.soak
@pytest.mark.timeout(900)
def test_a_gracefully_stopped_job_prints_how_to_resume(head: Head, tmp_path: Path) -> None:
    training = Training(head, tmp_path)
    patient = '{"env_vars": {"RAY_JOB_STOP_WAIT_TIME_S": "60"}}'
    driver = training.held("patient", "--runtime-env-json", patient, since=10)
    stop(head, "patient")
    until(lambda: have_exited([driver]))
    output = logs(head, "patient")
    assert f"ripieno resume {RUN}" in output
    assert "tracking_incomplete" not in output, "the MLflow writer must outlive the run"
    outcome = load_outcome(training.run)
    assert outcome is not None
    assert outcome.outcome == "interrupted"


@pytest.mark.soak
def test_a_state_folder_inside_the_jobs_working_directory_is_rejected(head: Head) -> None:
    job = submit(head, ripieno("run", EXAMPLE, "--set", "state=./runs"))
    assert job.returncode == 1, "Ray's CLI exits with 1 for any failure"
    assert "failed with exit code 2" in job.stdout
    assert "working directory" in job.stdout
    assert "nothing was started" in job.stdout


@pytest.mark.parametrize("token", ["0" * 64, None], ids=["another", "none"])
def test_a_wrong_token_is_reported_as_an_authentication_error(head: Head, token: str | None, tmp_path: Path) -> None:
    (tmp_path / "token").write_text(token or "")
    environment = {
        "RAY_ADDRESS": head.address,
        "RAY_AUTH_MODE": "token",
        "RAY_AUTH_TOKEN_PATH": str(tmp_path / "token"),
    }
    with start_command(
        "run", EXAMPLE, "--check", output=tmp_path / "said", folder=ROOT, environment=environment
    ) as refused:
        assert refused.wait() == 2, refused.read_output()
        assert f"authentication with the Ray cluster at '{head.address}'" in refused.read_output()
        assert "no Ray cluster" not in refused.read_output()

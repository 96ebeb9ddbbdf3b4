"""Runs that release 5b17cb43 wrote to a bucket, which alone has their tensors, still resume."""

import os
import signal
import subprocess
from pathlib import Path
from shutil import rmtree

import pytest

from tests.compat.release_installation import make_environment
from tests.compat.stored_releases import THIRD
from tests.support.external_programs import run
from tests.support.paced_jobs import PATIENCE_S, Machine
from tests.support.remote_worker import wait_until
from tests.support.s3_server import s3_server

RUN = ("run", "spec.json", "--name", "job", "--resume")


@pytest.mark.soak
@pytest.mark.parametrize("keeps_disk", [True, False])
def test_a_stopped_run_continues_from_its_snapshot(tmp_path, keeps_disk):
    if run(
        "git", "-C", Path(__file__).parents[2], "archive", "-o", tmp_path / "old.tar", "--prefix=old/", THIRD
    ).returncode:
        pytest.skip(f"needs a clone with commit {THIRD}")
    subprocess.run(["tar", "-xf", "old.tar"], cwd=tmp_path, check=True)
    with s3_server() as s3:
        train = {"workers": 2, "batch_size": 8, "epochs": 60}
        machine = Machine(tmp_path / "project", s3.environment, train=train, storage=s3.uri)
        machine.pace.touch()
        environment = os.environ | machine.environment | {"PYTHONPATH": str(tmp_path / "old")}
        words = [make_environment(tmp_path / "venv"), "-m", "ripieno", *RUN]
        with subprocess.Popen(words, cwd=machine.folder, env=environment) as old:
            try:
                wait_until(lambda: machine.count_results() > 20, PATIENCE_S)
            finally:
                old.send_signal(signal.SIGTERM)
        assert not (machine.folder / "runs/job/values").exists()
        machine.pace.unlink()
        if not keeps_disk:
            rmtree(machine.folder / "runs")
        before = s3.read("runs/job/journal/segment-000002.log.gz")
        assert "snapshot_passed_over" not in machine.run(*RUN)
        assert (machine.folder / "runs/job/journal/segment-000002.log.gz").read_bytes() == before
        assert s3.list_keys("runs/job/model.safetensors")

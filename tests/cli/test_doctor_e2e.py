"""`ripieno doctor` passes only where a run can start."""

import json
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.ports import free_port
from tests.support.standin import make_environment

pytestmark = pytest.mark.e2e


def run_doctor(folder, *options, **variables):
    environment = {name: value for name, value in os.environ.items() if name != "RAY_ADDRESS"} | variables
    words = [sys.executable, "-m", "ripieno", "doctor", "--json", *options]
    done = subprocess.run(words, cwd=folder, env=environment, capture_output=True, text=True)
    assert "Traceback" not in done.stderr
    return done.returncode, {finding["what"]: finding for finding in map(json.loads, done.stdout.splitlines())}


def test_a_working_machine_passes_and_keeps_no_files(tmp_path):
    code, findings = run_doctor(tmp_path, XDG_STATE_HOME=str(tmp_path))
    assert code == 0, findings
    assert findings["training"]["advice"] == findings["command"]["advice"] == ""
    assert not any(tmp_path.iterdir())


@pytest.mark.soak
def test_a_python_that_breaks_the_fork_server_fails_with_the_servers_error(tmp_path):
    (tmp_path / "sitecustomize.py").write_text("import socket; del socket.recv_fds")
    code, findings = run_doctor(tmp_path, PYTHONPATH=str(tmp_path))
    assert code == 1
    assert "recv_fds" in findings["training"]["found"]


@pytest.mark.soak
def test_an_unreachable_cluster_fails(tmp_path):
    code, findings = run_doctor(tmp_path, RAY_ADDRESS=(address := f"127.0.0.1:{free_port()}"))
    assert code == 1
    assert address in findings["training"]["found"]
    code, findings = run_doctor(tmp_path, "--cluster", RAY_ADDRESS=address)
    assert code == 1
    assert address in findings["cluster"]["found"]


def test_more_workers_than_gpus_are_rejected_by_the_name_of_the_option(tmp_path):
    code, findings = run_doctor(tmp_path, "--cluster", "--workers", "3", **make_environment())
    assert code == 1
    assert "--workers" in findings["cluster"]["advice"]


@pytest.mark.soak
def test_a_failed_cluster_check_gives_the_error_and_keeps_the_output(tmp_path):
    code, findings = run_doctor(tmp_path, "--cluster", GLOO_SOCKET_IFNAME="absent0", CUDA_VISIBLE_DEVICES="")
    assert (code, list(findings)) == (1, ["cluster"])
    assert "absent0" in findings["cluster"]["found"]
    log = Path(re.search(r"/\S+\.log", findings["cluster"]["advice"])[0])
    assert "init_process_group" in log.read_text()
    log.unlink()


@pytest.mark.soak
@pytest.mark.timeout(1200)
@pytest.mark.parametrize("device", ["cpu", "Stand-in GPU"])
def test_the_cluster_checks_pass(tmp_path, device):
    workers, variables = ("3", {"CUDA_VISIBLE_DEVICES": ""}) if device == "cpu" else ("2", make_environment())
    code, findings = run_doctor(tmp_path, "--cluster", "--workers", workers, **variables)
    assert code == 0, findings
    assert device in findings["cluster"]["found"]
    of_tasks = ["step time", "straggler", "killed worker", "replay"]
    assert list(findings) == ["cluster", "all-reduce", *of_tasks, "balance", "BackupWorkers", "killed rank"]
    assert not any(tmp_path.iterdir())

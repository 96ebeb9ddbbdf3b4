"""`ripieno doctor` passes only where a run can start."""

import json
import os
import subprocess
import sys

import pytest

from tests.support.ports import free_port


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


@pytest.mark.soak
@pytest.mark.timeout(600)
def test_the_cluster_checks_pass_on_gloo(tmp_path):
    code, findings = run_doctor(tmp_path, "--cluster", "--workers", "3", CUDA_VISIBLE_DEVICES="")
    assert code == 0, findings
    assert list(findings) == ["cluster", "all-reduce", "step time", "straggler", "killed worker", "replay"]
    assert not any(tmp_path.iterdir())

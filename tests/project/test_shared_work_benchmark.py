"""The benchmark `shared_work` counts the CPU time of every process once."""

import subprocess
import sys

import pytest

from benchmarks.code_hash import ROOT

PROGRAM = """
import os, signal, sys, time

if sys.argv[1] == "ignored":
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)
if child := os.fork():
    try:
        sys.argv[1] == "detached" or os.waitpid(child, 0)
    except ChildProcessError:
        pass
    sys.exit(3)
os.setsid()
while time.process_time() < 1:
    pass
time.sleep(1.5)
os._exit(0)
"""


@pytest.mark.slow
@pytest.mark.parametrize("child", ["awaited", "detached", "ignored"])
def test_a_childs_cpu_time_counts_once(child, tmp_path):
    meter = [sys.executable, "-m", "benchmarks.shared_work.cpu_time", tmp_path / "seconds"]
    done = subprocess.run([*meter, sys.executable, "-c", PROGRAM, child], cwd=ROOT, check=False)
    assert done.returncode == 3
    assert 0.9 < float((tmp_path / "seconds").read_bytes()) < 1.9

"""The local Ray of a Tune script starts although its agents are slow, as they are on a busy machine."""

import os

import pytest
import ray

from ripieno.cluster.launchers import connect_to_ray

pytestmark = [pytest.mark.integration, pytest.mark.soak]

STALL = """
import os, sys, time
while any(word.endswith(("agent.py", "agent/main.py")) for word in sys.orig_argv) and os.path.exists(__file__):
    time.sleep(0.1)
"""


def test_tasks_run_before_the_agents_do_and_get_runtime_environments_afterwards(tmp_path, monkeypatch):
    stall = tmp_path / "sitecustomize.py"
    stall.write_text(STALL)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=os.pathsep)
    read = ray.remote(lambda: os.environ.get("COLOR"))
    try:
        with connect_to_ray(None, cpus=2, runs_user_tasks=True):
            waiting = read.options(runtime_env={"env_vars": {"COLOR": "red"}}).remote()
            assert ray.get(read.remote(), timeout=120) is None
            stall.unlink()
            assert ray.get(waiting, timeout=120) == "red"
    finally:
        stall.unlink(missing_ok=True)

"""An engine that is a job on Ray's own Jobs server is confined like one on the controller's machine."""

from contextlib import ExitStack
from pathlib import Path

import pytest

from ripieno import Client
from ripieno.cluster.confinement.self_test import explain_unconfinable
from tests.controller.test_nodes import Team
from tests.support.ray_head import ray_head

pytestmark = [pytest.mark.e2e, pytest.mark.soak, pytest.mark.skipif(bool(explain_unconfinable()), reason="no Landlock")]

OBJECTIVE = """
import os, ripieno

def count_secrets():
    readable = [file for file in FILES if os.system(f"cat {file} >/dev/null 2>&1") == 0]
    return len(readable) + len({"RAY_AUTH_TOKEN_PATH", "NODE_PASSWORD"} & os.environ.keys())

def fit(config):
    return {"loss": count_secrets()}

class Look(ripieno.Callback):
    def __init__(self):
        print("the engine found", count_secrets())
"""


@pytest.mark.timeout(600)
def test_neither_the_engine_nor_its_worker_reaches_a_secret(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("RAY_AUTH_TOKEN", raising=False)
    with ray_head(NODE_PASSWORD="dummy") as head, ExitStack() as stack:
        for name in ("RAY_AUTH_MODE", "RAY_AUTH_TOKEN_PATH"):
            monkeypatch.setenv(name, head.environment[name])
        monkeypatch.setenv("RAY_API_SERVER_ADDRESS", head.environment["RAY_ADDRESS"])
        team = Team(head, stack, ["--engines-on-ray", "--listen", "127.0.0.2:0"])
        team.start_controller()
        files = [str(tmp_path / "runs/controller/access.json"), head.environment["RAY_AUTH_TOKEN_PATH"]]
        Path("project").mkdir()
        Path("project/looks.py").write_text(f"FILES = {files!r}\n{OBJECTIVE}")
        for user, role, found in (("bob", "submit", 0), ("olga", "operate", 4)):
            team.client.admit(user, role).write(tmp_path / "access.json")
            client = Client(access=tmp_path / "access.json")
            search = {
                "objective": "looks:fit",
                "metric": "loss",
                "trials": 1,
                "workers": 1,
                "space": {"x": {"int": [0, 1]}},
            }
            with monkeypatch.context() as patch:
                patch.chdir("project")
                run = client.wait(client.submit({"search": search, "callbacks": ["looks:Look"]}, name=user))
            assert run.status == "done", client.read(user)[0].decode()
            assert run.outcome.metrics["loss"] == found
            assert f"the engine found {found}" in client.read(user)[0].decode()

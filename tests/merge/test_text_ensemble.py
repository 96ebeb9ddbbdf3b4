"""MiniLM on CSV files, from a search under a controller to a served ensemble and its page in MLflow's own UI."""

import json
import os
import signal
import subprocess
import sys
from contextlib import contextmanager, suppress
from itertools import product
from pathlib import Path
from random import Random

import pandas as pd
import pytest
import requests
from mlflow import MlflowClient

from tests.support.browser import CHROMIUM, start_browser
from tests.support.edited_project import commit_all
from tests.support.mlflow_server import MlflowServer
from tests.support.ports import free_port
from tests.support.remote_worker import wait_until
from tests.support.user_projects import write_files

pytestmark = [pytest.mark.e2e, pytest.mark.soak, pytest.mark.skipif(not CHROMIUM, reason="needs Chromium")]

PATIENCE_S = 900.0
TASK = """
from ripieno.data import read_table
from ripieno.huggingface import HuggingFaceTask


class Tickets(HuggingFaceTask):
    checkpoint = "sentence-transformers/all-MiniLM-L6-v2"

    def data(self, split):
        return read_table(f"{split}.csv", strings=["text"]).to_pylist()
"""
SEARCH = {"workers": 1, "method": "grid", "trials": 2, "epochs": 2, "batch_size": 12, "confirm": None}
SPEC = {
    "task": "task:Tickets",
    "search": SEARCH
    | {"optimizer": {"name": "adamw", "lr": 1e-5}, "space": {"optimizer.lr": {"choice": [1e-4, 3e-4]}}},
    "then": [{"merge": {"workers": 1, "method": {"ensemble": {"weights": "equal"}}, "registered_as": "tickets"}}],
}
COMPLAINTS = {
    "billing": ["was charged twice", "cost more than listed", "is missing from the invoice", "was not refunded"],
    "delivery": ["never arrived", "is two weeks late", "went to the wrong house", "is stuck at the depot"],
    "damage": ["is cracked", "has a deep scratch", "broke on the first day", "has a bent leg"],
}
THINGS = ["lamp", "desk", "chair", "shelf", "mirror", "kettle", "radio", "bench"]


def write_project(folder):
    write_files(folder, {"task.py": TASK, "search.json": json.dumps(SPEC), ".gitignore": "runs\n*.csv\n"})
    rows = [(f"my {a} {b}", label) for label, endings in COMPLAINTS.items() for a, b in product(THINGS, endings)]
    Random(0).shuffle(rows)
    for split, part in {"train": rows[:48], "validation": rows[48:72], "test": rows[72:]}.items():
        pd.DataFrame(part, columns=["text", "label"]).to_csv(folder / f"{split}.csv", index=False)
    return folder


@pytest.fixture
def server(tmp_path):
    (server := MlflowServer(tmp_path)).start()
    wait_until(server.healthy, PATIENCE_S)
    yield server
    server.stop()


@contextmanager
def start_program(words, folder, **variables):
    path = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
    environment = {**os.environ, "PATH": path, "MLFLOW_DISABLE_TELEMETRY": "true", **variables}
    with subprocess.Popen(words, cwd=folder, env=environment, start_new_session=True) as process:
        try:
            yield process
        finally:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGTERM)


def ask_served_model(texts, uri, folder):
    def is_up():
        assert process.poll() is None
        with suppress(requests.RequestException):
            return requests.get(f"http://127.0.0.1:{port}/ping", timeout=5).ok

    port = free_port()
    words = ["mlflow", "models", "serve", "-m", "models:/tickets/1", "--env-manager", "local", "--port", str(port)]
    with start_program(words, folder, MLFLOW_TRACKING_URI=uri) as process:
        wait_until(is_up, PATIENCE_S)
        return requests.post(f"http://127.0.0.1:{port}/invocations", json={"inputs": texts}, timeout=120).json()


@pytest.mark.timeout(2 * PATIENCE_S)
@pytest.mark.usefixtures("hub")
def test_a_searched_ensemble_is_served_on_raw_text_and_explained_by_mlflow(server, tmp_path, monkeypatch):
    monkeypatch.chdir(project := write_project(tmp_path / "project"))
    commit = commit_all()
    words = ["ripieno", "submit", "--local", "search.json", "--name", "first", "--set", f"tracking.uri={server.uri}"]
    with start_program(words, project, HF_HUB_OFFLINE="0") as process:
        wait_until(lambda: Path("runs/first").exists() or process.poll() is not None, PATIENCE_S)
        Path("task.py").write_text("raise ValueError('the next experiment')")
        assert process.wait() == 0

    client = MlflowClient(server.uri, server.uri)
    merge = client.get_run(client.get_model_version("tickets", "1").run_id)
    rows = pd.read_csv("test.csv")
    served = pd.DataFrame(ask_served_model(list(rows.text), server.uri, tmp_path)["predictions"])
    assert (served.label == rows.label).mean() == pytest.approx(merge.data.metrics["test_accuracy"])
    assert merge.data.metrics["test_accuracy"] > 0.5

    experiment = merge.info.experiment_id
    (search,) = client.search_runs([experiment], "attributes.run_name = 'first.1-search'")
    pages = [f"runs/{search.info.run_id}", f"models/{search.outputs.model_outputs[0].model_id}"]
    with start_browser() as browser:
        for path in pages:
            page = browser.new_page(viewport={"width": 1400, "height": 1200})
            page.set_default_timeout(120_000)
            page.goto(f"{server.uri}/#/experiments/{experiment}/{path}")
            page.get_by_text("optimizer.lr").first.wait_for(state="attached")
            page.screenshot(path=tmp_path / f"{path.partition('/')[0]}.png")  # the manual shows the model's
            for answer in (
                commit[:6],
                "task.py",
                "train.csv",
                "Tickets.",
                "all hashed",
                "optimizer.lr",
                "ripieno run mlflow:",
            ):
                page.get_by_text(answer).first.wait_for(state="attached")

"""In-process runs in the working directory, and the routes by which their models predict."""

import socket
import subprocess
import sys
import time
from contextlib import contextmanager, suppress
from os import environ, killpg, pathsep
from pathlib import Path
from signal import SIGKILL

import pandas as pd
import requests

from ripieno.orchestrator.runs.lifecycle.multi_stage_run import run_chain
from ripieno.orchestrator.runs.lifecycle.run_lifecycle import start
from ripieno.orchestrator.runs.preflight import check
from tests.support.digits_runs import open_inline_pool

LOOP = {"batch_size": 8, "epochs": 8, "optimizer": {"name": "adam", "lr": 0.02}}
TRAIN = {"workers": 1, **LOOP}
STILL = {**TRAIN, "epochs": 1, "optimizer": {"name": "sgd", "lr": 1e-20}}


def run(task, open_pool=open_inline_pool, **sections):
    task = task if ":" in task or not task else f"tests.support.raw_input_tasks:{task}"
    spec = check({**({"task": task} if task else {}), "tracking": {"enabled": False}, **sections})

    def run_stage(spec, run=None, parent=""):
        return start(spec, open_pool=open_pool, name=run, parent=parent)

    outcome = run_chain(spec, do=run_stage) if spec.then else run_stage(spec)
    assert outcome.outcome == "done", outcome.reason
    return outcome


def predict(task, trained, **source):
    done = run(task, predict={"workers": 1, "start": str(getattr(trained, "model_file", trained)), **source})
    return pd.read_parquet(done.folder / "results/predictions.parquet")


def load_logged(outcome):
    """Write the folder that a tracked run uploads to MLflow, and load it."""
    import mlflow.pyfunc

    return mlflow.pyfunc.load_model(str(write_logged(outcome)))


def write_logged(outcome):
    from mlflow.entities import LoggedModel, LoggedModelStatus

    from ripieno.orchestrator.records.stored_run_reader import read_run
    from ripieno.orchestrator.runs.lifecycle.run_folder_creation import get_model_files
    from ripieno.orchestrator.tracking.flavor_selection import write_flavor

    stored, folder = read_run(outcome.model_file.parent), Path(f"logged-{outcome.run}").absolute()
    logged = LoggedModel("0", "m-1", "model", folder.as_uri(), 0, 0, status=LoggedModelStatus.PENDING)
    write_flavor(get_model_files(stored.spec, stored.files), (), folder, logged)
    return folder


def invoke(model, body, content_type="application/json"):
    """Return the answer of the handler behind `mlflow models serve`."""
    import json

    from mlflow.pyfunc.scoring_server import invocations

    text = body if isinstance(body, str) else json.dumps(body)
    return json.loads(invocations(text, content_type, model, model.metadata.get_input_schema()).response)


@contextmanager
def serve(model, tracking_uri):
    """Run `mlflow models serve`, and yield a function that posts JSON to it."""
    reserved = socket.socket()  # bound but not listening: the server can bind it, and nobody is assigned it
    reserved.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    reserved.bind(("127.0.0.1", 0))
    port = reserved.getsockname()[1]
    command = [sys.executable, "-m", "mlflow", "models", "serve", "-m", model, "-p", str(port), "--env-manager=local"]
    variables = {
        "MLFLOW_TRACKING_URI": tracking_uri,
        "PATH": f"{Path(sys.executable).parent}{pathsep}{environ['PATH']}",
    }
    with reserved, subprocess.Popen(command, env=environ | variables, start_new_session=True) as server:
        try:
            while server.poll() is None:
                with suppress(requests.ConnectionError):
                    requests.get(f"http://127.0.0.1:{port}/ping", timeout=300)
                    break
                time.sleep(0.5)
            yield lambda body: requests.post(f"http://127.0.0.1:{port}/invocations", json=body, timeout=300)
        finally:
            with suppress(ProcessLookupError):
                killpg(server.pid, SIGKILL)

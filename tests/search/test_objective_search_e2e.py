"""Searches over functions and commands as a user starts them, on Ray: the manual's examples, and a killed engine."""

import json
import os
import re
import signal
import subprocess
import sys
import time
from collections import Counter

import psutil
import pyarrow as pa
import pytest
from mlflow import MlflowClient
from sklearn.datasets import load_digits
from sklearn.model_selection import cross_val_score
from sklearn.svm import SVC

import ripieno
from ripieno.orchestrator.runs.client.credentials_file import get_local_access_file
from tests.project.test_docs import MANUAL, ROOT, blocks
from tests.support.forked_command import Command, start_command
from tests.support.ray_environment import make_ray_home
from tests.support.search_objectives import read_notes

pytestmark = pytest.mark.e2e


EXAMPLES = {
    named[1]: block.text
    for page in (
        "objectives.md",
        "command-search.md",
        "tune.md",
        "ray-jobs.md",
        "reference/own-scripts.md",
        "optuna.md",
    )
    for block in blocks(MANUAL / page)
    if (named := re.match(r"# (\S+)\n", block.text))
}
SCRIPT = """
import ripieno
from tests.support.search_objectives import held

space = {"x": ripieno.Float(0, 1), "y": ripieno.Float(0, 1)}
ripieno.search(lambda config: held(config), space, metric="loss", epochs=9, trials=14, workers=2, keep=2)
"""


@pytest.fixture
def project(tmp_path):
    for name, text in EXAMPLES.items():
        (tmp_path / name).write_text(text)
    return tmp_path


def run_ripieno(folder, *words):
    with start_command(*words, output=folder / "said", folder=folder) as process:
        assert process.wait(120) == 0, process.read_output()


def read_result(folder):
    (run,) = ripieno.runs(state=folder / "runs")
    assert run.outcome.outcome == "done"
    return run.outcome, pa.ipc.open_file(run.outcome.folder / "results" / "trials.arrow").read_all().to_pylist()


def wait_until(condition):
    deadline_s = time.monotonic() + 120
    while not condition():
        assert time.monotonic() < deadline_s
        time.sleep(0.05)


@pytest.mark.soak
def test_no_finished_trial_runs_again_after_the_engine_is_killed(tmp_path):
    (tmp_path / "hold").touch()
    with subprocess.Popen(
        [sys.executable, "-c", SCRIPT], cwd=tmp_path, env={**os.environ, "PYTHONPATH": str(ROOT)}
    ) as engine:
        try:
            wait_until(lambda: len(read_notes(tmp_path)) == 8 or engine.poll() is not None)
        finally:
            engine.send_signal(signal.SIGKILL)
    wait_until(lambda: not any(psutil.pid_exists(entry["pid"]) for entry in read_notes(tmp_path)))
    (tmp_path / "hold").unlink()
    run_ripieno(tmp_path, "resume", "last")
    outcome, rows = read_result(tmp_path)
    assert Counter(entry["trial"] for entry in read_notes(tmp_path)) == {n: 1 + (n in (6, 7)) for n in range(14)}
    assert {row["status"] for row in rows} == {"done", "stopped"}
    client = MlflowClient(outcome.tracking_uri)
    parent = client.get_run(outcome.mlflow_run_id)
    children = client.search_runs([parent.info.experiment_id], f"tags.mlflow.parentRunId = '{parent.info.run_id}'")
    best = sorted((row for row in rows if row["rank"]), key=lambda row: row["rank"])
    assert parent.data.metrics["best_loss"] == best[0]["value"]
    logged = {child.info.run_name: child.data.metrics for child in children}
    assert [logged[f"trial {row['trial']}"]["x"] for row in rows[6:]] == [row["config.x"] for row in rows[6:]]
    assert [logged[f"trial {row['trial']}"]["loss"] for row in rows] == [row["value"] for row in rows]
    assert len(children) == len(rows)
    run_ripieno(tmp_path, "replay", "last")
    run_ripieno(tmp_path, "report", "last")


@pytest.mark.soak
def test_a_tpe_search_tunes_scikit_learn(project):
    run_ripieno(project, "run", "svm.yaml")
    outcome, rows = read_result(project)
    best = max(rows, key=lambda row: row["value"])
    model = SVC(C=best["config.C"], gamma=best["config.gamma"])
    expected = cross_val_score(model, *load_digits(return_X_y=True), cv=3).mean()
    assert (len(rows), outcome.metrics) == (20, {"best_accuracy": expected})
    assert expected > 0.97


@pytest.mark.soak
def test_an_asha_search_tunes_a_command(project):
    run_ripieno(project, "run", "fit.yaml")
    _, rows = read_result(project)
    assert {row["status"] for row in rows} == {"done", "stopped"}
    assert [row["value"] for row in rows] == pytest.approx(
        [(1 - 2 * row["config.lr"]) ** (2 * row["epochs"]) for row in rows]
    )


@pytest.mark.soak
def test_the_program_of_a_sweep_logs_to_nested_runs(tmp_path):
    script = "import sys, mlflow, ripieno\nmlflow.log_param('x', sys.argv[1])\nripieno.report(int(sys.argv[1][4:]))"
    (tmp_path / "fit.py").write_text(script)
    sweep = "{program: fit.py, method: grid, metric: {name: score, goal: maximize}, parameters: {x: {min: 1, max: 2}}}"
    (tmp_path / "sweep.yaml").write_text(sweep)
    run_ripieno(tmp_path, "run", "sweep.yaml")
    outcome, rows = read_result(tmp_path)
    client = MlflowClient(outcome.tracking_uri)
    query = f"tags.mlflow.parentRunId = '{outcome.mlflow_run_id}' AND tags.ripieno.trial LIKE '%'"
    children = client.search_runs([client.get_run(outcome.mlflow_run_id).info.experiment_id], query)
    logged = {int(child.data.tags["ripieno.trial"]): child.data.params["x"] for child in children}
    assert (logged, outcome.metrics) == ({row["trial"]: f"--x={row['config.x']}" for row in rows}, {"best_score": 2})


@pytest.mark.soak
def test_a_submitted_search_is_paused_and_repeats_no_finished_trial(tmp_path):
    (tmp_path / "hold").touch()
    space = {name: {"float": [0, 1]} for name in "xy"}
    search = {
        "objective": "tests.support.search_objectives:held",
        "metric": "loss",
        "epochs": 9,
        "trials": 14,
        "workers": 2,
    }
    spec = {"search": {**search, "space": space}, "resources": {"per_worker": {"cpu": 0.5}}}
    (tmp_path / "search.json").write_text(json.dumps(spec))
    with Command("tests.support.forked_controller:main", '["--local"]', output=tmp_path / "log", folder=tmp_path):
        wait_until(get_local_access_file(tmp_path / "runs").exists)
        run_ripieno(tmp_path, "submit", "search.json", "--name", "s", "--detach")
        client = ripieno.Client(tmp_path / "runs")
        wait_until(lambda: len(read_notes(tmp_path)) == 8 or client.run("s").status == "failed")
        client.pause("s")
        wait_until(lambda: client.run("s").status in ("paused", "failed"))
        assert client.run("s").status == "paused", client.run("s").why
        wait_until(lambda: not any(psutil.pid_exists(entry["pid"]) for entry in read_notes(tmp_path)))
        (tmp_path / "hold").unlink()
        client.resume("s")
        run = client.wait("s")
    outcome, rows = read_result(tmp_path)
    assert (run.status, run.outcome.metrics, len(rows)) == ("done", outcome.metrics, 14)
    assert Counter(entry["trial"] for entry in read_notes(tmp_path)) == {n: 1 + (n in (6, 7)) for n in range(14)}


@pytest.mark.soak
def test_the_ray_train_loop_runs_as_a_command(project):
    run_ripieno(project, "run", "ddp.yaml")
    (run,) = ripieno.runs(state=project / "runs")
    assert MlflowClient(run.outcome.tracking_uri).get_run(run.outcome.mlflow_run_id).data.metrics["loss"] < 0.1


@pytest.mark.soak
@pytest.mark.parametrize("script", [name for name in EXAMPLES if name.startswith(("with_", "from_"))])
def test_each_script_of_the_migration_guide_runs(script, project):
    plain_ray = {**os.environ, **make_ray_home(project), "RAY_ADDRESS": "local"}
    environment = plain_ray if script.startswith("with_") else None
    done = subprocess.run(
        [sys.executable, script], cwd=project, env=environment, capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stderr
    assert script == "with_ray_train.py" or "{'lr': 0." in done.stdout

"""`ripieno submit` with several specs, as real processes: `make run`, interrupts, failures and killed controllers."""

import json
import os
import re
import shlex
import shutil
import signal
import subprocess
import sys
import time
from contextlib import contextmanager
from pathlib import Path

import mlflow
import psutil
import pytest

from ripieno import Client
from ripieno.cluster.forkserver import FORK_SERVER_ENV
from ripieno.cluster.subprocess_supervision import SupervisedCommand
from ripieno.orchestrator.controller.run_queue import Queue
from tests.support.ports import free_port
from tests.support.ray_head import ROOT, ray_head, submit
from tests.support.remote_worker import wait_until
from tests.support.standin.processes import make_environment

pytestmark = [pytest.mark.e2e, pytest.mark.slow, pytest.mark.timeout(900)]

PATIENCE_S = 600
RIPIENO = [sys.executable, "-m", "ripieno"]
LOCAL = [*RIPIENO, "submit", "--local", "parent.yaml", "child.yaml"]
PARENT = """
trap 'echo saved >> log; exit' TERM
echo started >> log
while [ -e hold ]; do sleep 0.1; done
[ -e fail ] && exit 3
echo 42 > "$RIPIENO_CHECKPOINT_DIR/answer"
"""
SCORE = """
import sys, mlflow, ripieno.data
signals, labels = ripieno.data.mnist1d(ripieno.Split.TEST).tensors
print((mlflow.pyfunc.load_model(sys.argv[1]).predict(signals.numpy()).argmax(1) == labels.numpy()).mean())
"""
CHILD = 'cp "$RIPIENO_PARENT_DIR/answer" . && echo "$RIPIENO_PARENTS" > parents.json'


@pytest.fixture
def project(tmp_path, monkeypatch):
    """A folder with two commands. The parent waits while the file `hold` exists, and fails if `fail` does."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    for name in (FORK_SERVER_ENV, "RAY_ADDRESS", "MLFLOW_TRACKING_URI", "MLFLOW_REGISTRY_URI"):
        monkeypatch.delenv(name, raising=False)
    for name, script, parents in (("parent", PARENT, []), ("child", CHILD, ["parent"])):
        spec = {"command": ["sh", "-c", script], "schedule": {"after": parents}, "tracking": {"enabled": False}}
        Path(f"{name}.yaml").write_text(json.dumps(spec))
    return tmp_path


@contextmanager
def start(words):
    """Yield a command's process. Its output goes to the file `output`."""
    with Path("output").open("w") as output, psutil.Popen(words, stdout=output, stderr=output) as process:
        try:
            yield process
        finally:
            if process.poll() is None:
                process.kill()


def finish(process, code):
    """Wait for a command, require its exit code and that none of its descendants is left, and return its output."""
    seen = set()
    while process.poll() is None:
        seen.update(process.children(recursive=True))
        time.sleep(0.5)
    output = Path("output").read_text()
    assert process.returncode == code, output
    assert not [*filter(is_alive, seen)]
    return output


def is_alive(process):
    try:
        return process.is_running() and process.status() != psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return False


def run(words, code=0):
    with start(words) as process:
        return finish(process, code)


def read_statuses():
    return [entry.status for entry in Queue(Path("runs")).list_all()]


def check_example(output, folder):
    """Compare the printed results with MLflow's records, and with the registered model's own predictions."""
    printed = dict(re.findall(r"^r-\w+-(\w+) +done +test accuracy ([\d.]+)", output, re.MULTILINE))
    assert [*printed] == ["train", "federate", "search", "ensemble"], output
    assert min(map(float, printed.values())) > 0.7
    for label, method in {"train": "dynamic", "federate": "learned_step", "search": "autohas"}.items():
        assert re.search(rf"-{label} +done .* {method}", output)
    (manifest,) = folder.glob("runs/*-ensemble/results/merge.json")
    merged = json.loads(manifest.read_text())
    best = merged["alternatives"]["best_source"]["metrics"]["test"]["accuracy"]
    assert re.search(rf"-ensemble +done .* {re.escape(merged['chosen'])}; .* test accuracy {best:.4g}", output)
    uri = f"sqlite:///{folder}/mlflow.db"
    client = mlflow.MlflowClient(uri, uri)
    tracked = client.search_runs([client.get_experiment_by_name("signals").experiment_id])
    by_label = {each.info.run_name.rpartition("-")[2]: each for each in tracked}
    *parents, ensemble = (by_label[label] for label in printed)
    assert max(each.info.start_time for each in parents) < min(each.info.end_time for each in parents)
    for parent in parents:
        assert ensemble.data.tags[f"ripieno.after.{parent.info.run_name}"] == parent.info.run_id
    assert len(client.get_run(ensemble.info.run_id).inputs.model_inputs) == len(parents)
    (model,) = re.findall(r"^model +(models:/\S+)", output, re.MULTILINE)
    variables = {**os.environ, "MLFLOW_TRACKING_URI": uri}
    scored = subprocess.check_output([sys.executable, "-c", SCORE, model], env=variables, text=True, cwd="/")
    assert float(scored.split()[-1]) == pytest.approx(float(printed["ensemble"]), abs=2.1e-4)  # one sample may tie


def test_make_run_overlaps_three_runs_and_registers_the_ensemble_that_it_prints(project):
    (project / "examples").symlink_to(ROOT / "examples")
    programs = shlex.quote(str(Path(sys.executable).parent))
    output = run(["make", "-f", ROOT / "Makefile", "--old-file=.venv/.runs", f"BIN={programs}", "run"])
    check_example(output, project)


@pytest.mark.soak
@pytest.mark.parametrize(("machine", "gpus"), [("One GPU", 1), ("Eight GPUs", 8)])
def test_the_manual_has_the_same_runs_on_gpus(project, monkeypatch, machine, gpus):
    page = (ROOT / "docs/pages/installation.md").read_text()
    (command,) = re.findall(rf"^\| {machine}.*`make (.*)`", page, re.MULTILINE)
    example = shutil.copytree(ROOT / "examples/parallel_runs", project / "examples/parallel_runs")
    for spec in example.glob("*.yaml"):
        text = spec.read_text().replace("examples.parallel_runs.task", "small")
        spec.write_text(text.replace("rounds: 4", "rounds: 1").replace("trainings: 2", "trainings: 4"))
    task = (example / "task.py").read_text().replace("import Dataset", "import Dataset, Subset")
    (project / "small.py").write_text(
        task.replace("mnist1d(split)", "Subset(mnist1d(split), range(1024))")
    )  # for speed
    programs = shlex.quote(str(Path(sys.executable).parent))
    with monkeypatch.context() as patch:
        for name, value in make_environment(gpus).items():
            patch.setenv(name, value)
        output = run(["make", "-f", ROOT / "Makefile", "--old-file=.venv/.runs", f"BIN={programs}", *command.split()])
    assert read_statuses() == ["done"] * 4
    assert "models:/signals/" in output
    assert sum(entry.amount(entry.least) for entry in Queue(Path("runs")).list_all() if not entry.after) == gpus
    assert {entry.kind for entry in Queue(Path("runs")).list_all()} == {"GPU"}


@pytest.mark.soak
def test_the_same_specs_run_as_a_ray_job(tmp_path):
    specs = [f"examples/parallel_runs/{name}.yaml" for name in ("train", "federate", "search", "ensemble")]
    with ray_head() as head:
        words = [*RIPIENO, "submit", "--local", "--state", str(tmp_path / "runs"), *specs]
        job = submit(head, words)
    assert job.returncode == 0, job.stdout[-4000:]
    assert not [*tmp_path.glob("runs/controller/ray-*")], "it uses the job's cluster"
    check_example(job.stdout, tmp_path)


@pytest.mark.parametrize("number", [signal.SIGINT, pytest.param(signal.SIGKILL, marks=pytest.mark.soak)])
def test_the_same_command_continues_after_a_signal(project, number, monkeypatch):
    monkeypatch.setenv("grpc_proxy", f"http://127.0.0.1:{free_port()}")  # no local connection may use a proxy
    monkeypatch.setenv("no_grpc_proxy", "")
    Path("hold").touch()
    with start(LOCAL) as process:
        wait_until(lambda: Path("log").exists() or process.poll() is not None, PATIENCE_S)
        second = subprocess.run(LOCAL, capture_output=True, text=True, check=False)
        assert "already running" in second.stderr
        descendants = process.children(recursive=True)
        process.send_signal(number)
        wait_until(lambda: not any(map(is_alive, descendants)), PATIENCE_S)
        finish(process, 130 if number == signal.SIGINT else -number)
    assert ("saved" in Path("log").read_text()) == (number == signal.SIGINT)
    Path("hold").unlink()
    run(LOCAL)
    assert read_statuses() == ["done", "done"]
    assert Path("answer").read_text() == "42\n"
    (folders,) = json.loads(Path("parents.json").read_text()).values()
    assert folders["working_dir"] == str(project)


@pytest.mark.soak
def test_a_failed_parent_ends_the_command_and_a_finished_submission_starts_afresh(project):
    Path("fail").touch()
    assert re.search("child +waiting .*parent.* failed", run(LOCAL, 3))
    Path("fail").unlink()
    run(LOCAL)
    assert read_statuses() == ["done"] * 2
    run(LOCAL)
    assert read_statuses() == ["done"] * 4
    first = Queue(Path("runs")).list_all()[0].run
    assert "code 3" in run([*RIPIENO, "logs", first])
    run([*RIPIENO, "delete", first])
    assert read_statuses() == ["done"] * 3


@pytest.mark.soak
def test_the_trials_of_a_command_learn_the_parents_folder(project):
    Path("trial.sh").write_text(CHILD + """ && echo 'RIPIENO_METRICS {"score": 1}'""")
    search = {"command": ["sh", "trial.sh"], "space": {"x": {"int": [1, 2]}}, "trials": 1, "workers": 1}
    Path("child.yaml").write_text(json.dumps({"search": {**search, "metric": "score", "mode": "max"}}))
    run([*LOCAL, "--after", "parent", "--set", "tracking.enabled=false"])
    assert Path("answer").read_text() == "42\n"


@pytest.mark.soak
def test_a_child_starts_although_its_parent_ended_while_the_controller_was_dead(project):
    controller = shlex.join([*RIPIENO, "controller", "--local"])
    script = f"{controller} & echo $! > pid; until [ -e again ]; do sleep 0.1; done; {controller} > second"
    Path("hold").touch()
    with SupervisedCommand(["sh", "-c", script]):
        wait_until(Path("runs/controller/access.json").exists, PATIENCE_S)
        parent, child = Client().submit_all(["parent.yaml", "child.yaml"])
        wait_until(Path("log").exists, PATIENCE_S)
        os.kill(int(Path("pid").read_text()), signal.SIGKILL)
        assert parent in run(LOCAL, 2), "a temporary controller does not take the queue over"
        Path("hold").unlink()
        wait_until(Path(f"runs/{parent}/outcome.json").exists, PATIENCE_S)
        Path("again").touch()
        run([*RIPIENO, "watch", parent, child])
    assert Path("answer").read_text() == "42\n"
    assert Path("log").read_text() == "started\n"

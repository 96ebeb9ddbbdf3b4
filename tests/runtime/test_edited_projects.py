"""Runs whose project changes meanwhile. The oracle is the test loss of the delivered model, by plain PyTorch."""

import json
import re
import shlex
import shutil
import sys
import sysconfig
from contextlib import closing
from pathlib import Path

import mlflow
import pytest
from structlog.testing import capture_logs
from torch import nn

import ripieno
from ripieno.cluster.forkserver import FORK_SERVER_ENV
from ripieno.cluster.runtime_environment import set_variables
from ripieno.orchestrator.engine.storage.code_copies import copy_folders, write_scratch_copy
from ripieno.orchestrator.errors import BadInput
from ripieno.orchestrator.records.summary.run_outcome_file import load_outcome
from ripieno.orchestrator.runs.lifecycle.run_lifecycle import resume, start
from ripieno.orchestrator.runs.replay.restore_backup import fetch_run
from ripieno.orchestrator.runtime.user_code.kept_code import use_copy
from ripieno.orchestrator.search.trials.function_process import FunctionProcess
from ripieno.orchestrator.search.trials.objective_loading import FunctionSource
from ripieno.orchestrator.spec import Spec, SpecInvalid
from tests.support.digits_runs import StopAfter, open_inline_pool
from tests.support.edited_project import (
    FILES,
    LAYERS,
    SPEC,
    TASK,
    TRAIN,
    commit_all,
    compute_test_loss,
    project,  # noqa: F401
    set_activation,
)
from tests.support.forked_command import start_command
from tests.support.user_projects import read_files, write_files

pytestmark = [pytest.mark.integration, pytest.mark.usefixtures("forked_writers")]
UNTRACKED = {"tracking": {"enabled": False}}
REGISTERED = {**SPEC, "train": {**TRAIN, "registered_as": "digits"}}
ENSEMBLE = {"workers": 1, "method": "ensemble"}


@pytest.fixture(autouse=True)
def _write_project(project):  # noqa: F811
    write_files(project, FILES)


class Editor(ripieno.Callback):
    def __init__(self, edit):
        self.edit = edit

    def on_evaluation(self, run, metrics):
        self.edit()


def train(name, spec=SPEC | UNTRACKED, **options):
    return start(Spec.model_validate(spec), open_pool=open_inline_pool, name=name, **options)


def assert_loads(outcome, **options):
    loss = compute_test_loss(ripieno.load(outcome.run, **options))
    assert loss == pytest.approx(outcome.metrics["test_loss"], rel=1e-4)


def download_code(outcome, target):
    folder = mlflow.MlflowClient(outcome.tracking_uri).download_artifacts(outcome.mlflow_run_id, "code", str(target))
    return {str(file.relative_to(folder)): file.read_text() for file in Path(folder).rglob("*") if file.is_file()}


def run_command(words, folder):
    output = folder.parent / "output"
    output.unlink(missing_ok=True)
    with start_command(*words, output=output, folder=folder) as command:
        return command.wait(300), command.read_output()


def test_mlflow_has_the_trained_model_and_the_code_to_repeat_it(tmp_path):
    write_files(Path.cwd(), {".gitignore": "kept_keys.py", "kept_keys.py": "KEY = 'hunter2'", ".env": "A=hunter2"})
    write_files(Path.cwd(), {"kept_task.py": f"import kept_keys\n{TASK}", "unrelated.py": "'hunter2'"})
    commit = commit_all()
    outcome = train("first", REGISTERED, callbacks=[Editor(lambda: set_activation("Sigmoid"))])
    client = mlflow.MlflowClient(outcome.tracking_uri)
    logged = client.get_logged_model(client.get_model_version("digits", "1").source.removeprefix("models:/"))
    served = mlflow.pyfunc.load_model(logged.artifact_location)
    assert compute_test_loss(lambda x: served.predict(x.numpy())) == pytest.approx(outcome.metrics["test_loss"], 1e-4)
    assert_loads(outcome)
    code = download_code(outcome, tmp_path)
    assert code.keys() == {"1/code.json", "1/requirements.txt", "1/source/kept_task.py", "1/source/kept_layers.py"}
    assert code["1/source/kept_layers.py"] == LAYERS
    assert f"mlflow=={mlflow.__version__}" in code["1/requirements.txt"].split()
    assert "hunter2" not in "".join(code.values())
    for tags in (client.get_run(outcome.mlflow_run_id).data.tags, logged.tags):
        assert (tags["ripieno.commit"], tags["ripieno.dirty"]) == (f"{commit}-dirty", "true"), "a file is ignored"
    assert logged.tags["ripieno.rerun"] in logged.tags["mlflow.note.content"]

    words = [*shlex.split(logged.tags["ripieno.rerun"])[1:], "--debug", "--set", "tracking.enabled=false"]
    sys.path.remove(str(Path.cwd()))
    (empty := tmp_path / "empty").mkdir()
    status, output = run_command(words, empty)
    assert (status, "kept_keys.py" in output, (empty / "runs").exists()) == (2, True, False), output
    write_files(empty, {"kept_keys.py": "", "rows.txt": "600"})
    status, output = run_command(words, empty)
    assert status == 0, output
    assert output.index("executes") < output.index("the same")
    assert ripieno.runs(state=empty / "runs")[0].outcome.weights_sha256 == outcome.weights_sha256


@pytest.mark.soak
def test_a_rerun_reports_other_data_and_overwrites_nothing(tmp_path):
    commit = commit_all()
    outcome = train("first", SPEC)
    tags = mlflow.MlflowClient(outcome.tracking_uri).get_run(outcome.mlflow_run_id).data.tags
    assert (tags["ripieno.commit"], tags["ripieno.dirty"]) == (commit, "false")
    words = [*shlex.split(tags["ripieno.rerun"])[1:], "--check"]
    sys.path.remove(str(Path.cwd()))
    status, output = run_command(words, write_files(tmp_path / "fewer", {"rows.txt": "500"}))
    assert (status, "differ" in output, "rows.txt" in output) == (0, True, True), output
    status, output = run_command(words, taken := write_files(tmp_path / "taken", {"kept_task.py": "mine"}))
    assert (status, "kept_task.py" in output) == (2, True), output
    assert [file.read_text() for file in taken.iterdir()] == ["mine"]


def test_a_rerun_asks_for_a_hidden_value_and_runs_with_it(tmp_path):
    write_files(Path.cwd(), {"kept_task.py": f"import os\nassert os.environ['API_KEY'] == 'hunter2'\n{TASK}"})
    with set_variables({"API_KEY": "hunter2"}):
        outcome = train("first", SPEC | {"environment": {"variables": {"API_KEY": "hunter2"}}})
    tags = mlflow.MlflowClient(outcome.tracking_uri).get_run(outcome.mlflow_run_id).data.tags
    words = [*shlex.split(tags["ripieno.rerun"])[1:], "--check"]
    sys.path.remove(str(Path.cwd()))
    status, output = run_command(words, other := write_files(tmp_path / "other", {"rows.txt": "600"}))
    assert (status, "hunter2" in output) == (2, False), output
    advice = re.search(r"--set (\S+)=…", output)[1]
    status, output = run_command([*words, "--set", f"{advice}=hunter2"], other)
    assert status == 0, output


def test_a_backup_lacks_ignored_modules_and_a_resume_names_them_or_takes_them_from_the_project(tmp_path, monkeypatch):
    files = FILES | {".gitignore": "kept_keys.py", "kept_keys.py": "KEY = 'hunter2'"}
    files["kept_task.py"] = f"import kept_keys\n{TASK}"
    original = write_files(Path.cwd(), files)
    expected = train("whole")
    stop, storage = StopAfter(8), tmp_path / "storage"
    train("cut", SPEC | UNTRACKED | {"storage": str(storage)}, stop=stop, observers=[stop])
    assert "hunter2" not in read_files(storage)
    assert LAYERS in read_files(storage)

    (elsewhere := tmp_path / "elsewhere").mkdir()
    monkeypatch.chdir(elsewhere)
    shutil.rmtree(original)
    for name in ("kept_task", "kept_layers", "kept_keys"):
        sys.modules.pop(name, None)
    with capture_logs() as logs:
        fetch_run(str(storage), "cut", Path("runs"))
    assert ["kept_keys.py" in log["reason"] for log in logs if log["event"] == "code_withheld"] == [True]
    with pytest.raises(BadInput, match=r"kept_keys\.py"):
        resume(Path("runs/cut"), open_pool=open_inline_pool)
    write_files(elsewhere, files)
    sys.path.insert(0, str(elsewhere))
    outcome = resume(Path("runs/cut"), open_pool=open_inline_pool)
    assert outcome.weights_sha256 == expected.weights_sha256, outcome.reason
    assert "hunter2" not in read_files(storage)


def test_a_model_that_differs_from_the_trained_one_is_not_registered(tmp_path):
    layers = LAYERS.replace("nn.ReLU()", "getattr(nn, open('activation.cfg').read())()")
    write_files(Path.cwd(), {"kept_layers.py": layers, "activation.cfg": "ReLU"})
    spec = REGISTERED | {"tracking": {"upload_code": False, "uri": f"sqlite:///{tmp_path}/mlflow.db"}}
    outcome = ripieno.run(spec, debug=True, callbacks=[Editor(lambda: Path("activation.cfg").write_text("Sigmoid"))])
    client = mlflow.MlflowClient(outcome.tracking_uri)
    assert (outcome.exit_code, list(client.search_model_versions())) == (1, [])
    assert "state_dict" in outcome.reason
    assert download_code(outcome, tmp_path).keys() == {"1/code.json", "1/requirements.txt"}
    Path("activation.cfg").write_text("ReLU")
    assert_loads(outcome)


@pytest.mark.soak
def test_a_resume_by_hand_takes_a_fix_and_records_both_versions(tmp_path):
    stop = StopAfter(8)
    stopped = train("fixed", SPEC, observers=[stop], stop=stop)
    set_activation("Tanh")
    outcome = resume(stopped.folder, open_pool=open_inline_pool)
    set_activation("Sigmoid")
    assert isinstance(ripieno.load("fixed")[2], nn.Tanh)
    assert_loads(outcome)
    code = download_code(outcome, tmp_path)
    assert [code[f"{n}/source/kept_layers.py"] for n in (1, 2)] == [LAYERS, LAYERS.replace("ReLU", "Tanh")]
    assert json.loads(code["2/code.json"])["commit"] == ""


@pytest.mark.parametrize("edit", ["Tanh", "Missing", "moved"])
def test_a_requeued_run_keeps_its_code(edit, tmp_path):
    spec = SPEC | UNTRACKED | {"state": str(tmp_path / "runs"), "train": {**TRAIN, "exchange": "central"}}
    expected = train("whole", spec)
    stop = StopAfter(8)
    train("cut", spec, observers=[stop], stop=stop)
    set_activation(edit)
    sys.path.remove(str(folder := write_files(Path.cwd(), {"run.json": json.dumps(spec)})))
    if edit == "moved":  # as a Ray job's working directory is
        folder = folder.rename(tmp_path / "moved")
    for name in ("kept_task", "kept_layers"):
        sys.modules.pop(name, None)
    status, output = run_command(["run", "run.json", "--name", "cut", "--resume", "--debug"], folder)
    assert status == 0, output
    assert load_outcome(tmp_path / "runs/cut").weights_sha256 == expected.weights_sha256


@pytest.mark.parametrize("change", ["deleted", "moved"])
def test_a_model_loads_without_its_project(change, tmp_path, monkeypatch):
    outcome = train("first", SPEC | UNTRACKED | {"state": str(tmp_path / "runs")})
    set_activation("Sigmoid")
    moved = Path.cwd().rename(tmp_path / "moved")
    monkeypatch.chdir(moved if change == "moved" else tmp_path)
    if change == "deleted":
        shutil.rmtree(moved)
    del sys.modules["kept_task"], sys.modules["kept_layers"]
    assert_loads(outcome, state=tmp_path / "runs")


def merge(*runs):
    sources = [f"run:{run}" for run in runs]
    with capture_logs() as logs:
        outcome = ripieno.run(
            {"task": SPEC["task"], "merge": {**ENSEMBLE, "sources": sources}, **UNTRACKED}, debug=True
        )
    return outcome, [line["files"] for line in logs if line["event"] == "source_code_changed"]


def test_a_merge_builds_the_models_that_were_trained():
    first = train("a")
    train("b", SPEC | UNTRACKED | {"seed": 1})
    expected, warnings = merge("a", "b")
    assert warnings == []

    set_activation("Sigmoid")
    outcome, warnings = merge("a", "b")
    assert (outcome.metrics["test_loss"], warnings) == (expected.metrics["test_loss"], ["kept_layers.py"])
    assert_loads(outcome)

    other = train("c")
    assert other.weights_sha256 != first.weights_sha256
    assert_loads(first)
    assert_loads(other)
    with pytest.raises(SpecInvalid, match=r"kept_layers\.py"):
        merge("a", "c")


def test_a_merge_refuses_an_edit_that_it_cannot_check(monkeypatch):
    train("a")
    set_activation("Sigmoid")
    train("b", SPEC | UNTRACKED | {"seed": 1})
    monkeypatch.setattr("ripieno.orchestrator.runs.preflight.source_run_code.MAX_CHECKED_BYTES", 0)
    with pytest.raises(SpecInvalid, match=r"kept_layers\.py"):
        merge("a", "b")


def test_a_merge_takes_an_edit_that_leaves_the_models_as_they_are():
    train("a")
    metrics = "\n    def metrics(self, model, batch):\n        return {**super().metrics(model, batch), 'added': 3.0}\n"
    Path("kept_task.py").write_text(TASK + metrics)
    train("b", SPEC | UNTRACKED | {"seed": 1})
    outcome, warnings = merge("a", "b")
    assert (outcome.metrics["test_added"], warnings) == (3.0, ["kept_task.py"])


@pytest.mark.parametrize("read", [ripieno.load, ripieno.replay])
def test_reading_another_projects_run_does_not_change_what_a_notebook_trains(read, tmp_path, monkeypatch):
    other = train("other")
    state = Path("runs").resolve()
    for name in ("kept_task", "kept_layers"):
        sys.modules.pop(name, None)
    path = [folder for folder in sys.path if folder != str(Path.cwd())]
    path.insert(path.index(sysconfig.get_path("purelib")), "")  # as IPython does
    monkeypatch.setattr(sys, "path", path)
    monkeypatch.chdir(write_files(tmp_path / "own", FILES))
    set_activation("Tanh")
    for _ in range(2):
        read(other.run, state=state)
    own = ripieno.run(SPEC | UNTRACKED, debug=True)
    assert isinstance(ripieno.load(own.run)[2], nn.Tanh)
    assert_loads(own)
    assert_loads(other, state=state)


def test_a_task_of_a_notebook_keeps_the_values_of_its_start():
    cell = TASK.replace("make_activation(),", "ACTIVATION(),").replace("Path(__file__).with_name", "Path")
    notebook = {"__name__": "__main__"}
    exec(cell, notebook)
    outcomes = {}
    for activation in (nn.ReLU, nn.Tanh):
        notebook["ACTIVATION"] = activation
        outcomes[activation] = ripieno.run(SPEC | UNTRACKED | {"task": notebook["Digits"]}, debug=True)
    for activation, outcome in outcomes.items():
        assert isinstance(ripieno.load(outcome.run)[2], activation)
        assert_loads(outcome)


def test_an_objective_that_is_not_forked_from_a_server_imports_the_copy(tmp_path, monkeypatch):
    monkeypatch.delenv(FORK_SERVER_ENV, raising=False)
    monkeypatch.syspath_prepend(Path.cwd())
    Path("edited_objective.py").write_text("def score(config):\n    return 1.0\n")
    (tmp_path / "copy").mkdir()
    with use_copy(write_scratch_copy(copy_folders([str(Path.cwd())]), tmp_path / "copy")):
        Path("edited_objective.py").write_text("raise ImportError('the edited file')\n")
        with closing(FunctionProcess(FunctionSource("edited_objective:score"), {})) as process:
            assert process.alive

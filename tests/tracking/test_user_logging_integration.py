"""A task's output and logging, callbacks, debugging and export of unfinished runs, as a user meets them."""

import json
import os
import sys
from pathlib import Path

import pytest
import torch
from mlflow import MlflowClient
from safetensors.torch import load_file
from typer.testing import CliRunner

import ripieno
from ripieno.cluster.text_sanitizing import SECRETS_ENV
from ripieno.orchestrator.cli import app
from ripieno.orchestrator.engine.core.messages import EventBatch
from ripieno.orchestrator.records.stored_run_reader import read_run
from ripieno.orchestrator.runs.lifecycle import run_lifecycle
from ripieno.orchestrator.runs.preflight import check
from ripieno.orchestrator.spec import SpecInvalid
from tests.support.digits_runs import StopAfter, digits_spec, make_virtual_opener, open_inline_pool
from tests.support.forked_command import start_command
from tests.support.message_assertions import Mentions
from tests.support.tracked_runs import only_run, sqlite_uri

pytestmark = pytest.mark.integration


MODULE = "tests.support.logging_task"
SEARCH = {"space": {"optimizer.lr": {"choice": [0.01, 0.02, 0.05, 0.1]}}, "epochs": 1, "workers": 2}
SECTIONS = {
    "train": {"train": {"workers": 2, "epochs": 9, "exchange": "collective", "checkpoints": {"every": {"rounds": 5}}}},
    "federate": {"federate": {"workers": 2, "clients": 4, "rounds": 9, "evaluate_every": {"rounds": 1}}},
    "search": {"search": {**SEARCH, "trials": 40}},
    "merge": {"merge": {"parents": {"count": 2, "epochs": 1}}},
    "chain": {"train": {"workers": 1, "epochs": 1}, "then": [{"train": {"workers": 1, "epochs": 1}}]},
}


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def invoke(*words):
    return CliRunner().invoke(app, [*map(str, words)])


def make_spec(verb, task="Buggy", **more):
    return {"task": f"{MODULE}:{task}", "tracking": {"enabled": False}, **SECTIONS[verb], **more}


def test_workers_print_and_log_to_their_run(tmp_path):
    uri, log_file = sqlite_uri(tmp_path), tmp_path / "said"
    train = {"workers": 2, "epochs": 9, "quorum": "full"}
    spec = {"task": f"{MODULE}:Logs", "train": train, "callbacks": [f"{MODULE}:StopsAtOnce"]}
    Path("spec.json").write_text(json.dumps(spec))
    environment = {"TOKEN": "s3cr3t", SECRETS_ENV: "TOKEN"}
    with start_command(
        "run", "spec.json", "--name", "a", output=log_file, folder=tmp_path, environment=environment
    ) as run:
        assert run.wait(200) == 0, run.read_output()
    assert "(worker-1) loading train ***" in invoke("logs", "a").stdout
    assert "loading train ***" in log_file.read_text()
    assert "s3cr3t" not in log_file.read_text()
    logged, client = Path("runs/a/logged.jsonl").read_text(), MlflowClient(uri)
    assert ripieno.replay("a").same
    assert Path("runs/a/logged.jsonl").read_text() == logged
    assert [found.name for found in client.search_experiments()] == ["ripieno", "Default"]
    assert not client.search_runs(["0"])
    run = only_run(client, "ripieno")
    assert (run.info.status, run.data.params["layers"], run.data.tags["status"]) == ("FINISHED", "1", "done")
    own, means = (client.get_metric_history(run.info.run_id, name) for name in ("own_loss", "loss"))
    assert 1 <= run.data.metrics["epoch"] < 9
    for mean in means[:5]:  # the engine's loss of a step is the mean of the two workers'
        assert [point.step for point in own].count(mean.step) == 2
        assert sum(point.value for point in own if point.step == mean.step) / 2 == pytest.approx(mean.value)
    artifacts = Path(client.download_artifacts(run.info.run_id, "", str(tmp_path)))
    assert (artifacts / "notes.txt").read_text() == "token ***"
    assert all((artifacts / name).exists() for name in ("confusion.png", "plots/white.png"))


class Recorder(ripieno.Callback):
    def __init__(self):
        self.calls = []

    def on_evaluation(self, run, metrics):
        self.calls.append(("evaluation", run.step))
        run.stop("enough")

    def on_checkpoint(self, run, path):
        self.calls.append(("checkpoint", Path(path).exists()))
        raise ValueError("a bug")

    def on_end(self, run, status, metrics):
        self.calls.append((status, (run.folder / "model.safetensors").exists()))


@pytest.mark.parametrize("verb", ["train", "federate", "search"])
def test_a_callback_stops_a_debug_run_and_the_replay_agrees(verb):
    recorder = Recorder()
    outcome = ripieno.run(make_spec(verb), debug=True, callbacks=[recorder])
    assert (outcome.outcome, recorder.calls[-1]) == ("done", ("done", True))
    assert outcome.done < (40 if verb == "search" else 9) / 2
    assert "test_accuracy" in outcome.metrics
    assert dict(outcome.rows)["stopped by"] == "Recorder: enough"
    assert (("checkpoint", True) in recorder.calls) == ("callback failed" in dict(outcome.rows)) == (verb == "train")
    batches = [record for record in read_run(outcome.folder).journal.records() if isinstance(record, EventBatch)]
    assert [batch.stop for batch in batches if batch.stop] == ["Recorder: enough"]
    calls = len(recorder.calls)
    assert ripieno.replay(outcome.run).same
    assert len(recorder.calls) == calls


def test_a_stop_request_outlives_its_engine(tmp_path):
    recorder, stop = Recorder(), StopAfter(10**6)
    recorder.on_evaluation = lambda run, metrics: (run.stop(), setattr(stop, "left", 2))
    spec = digits_spec(tmp_path, epochs=9)
    first = run_lifecycle.start(spec, open_pool=open_inline_pool, observers=[stop], stop=stop, callbacks=[recorder])
    resumed = run_lifecycle.resume(first.folder, open_pool=open_inline_pool)
    assert (first.outcome, resumed.outcome) == ("interrupted", "done")
    assert resumed.done < 2


@pytest.mark.parametrize("path", ["nowhere:A", f"{MODULE}:Logs", f"{MODULE}:Misspelled", "StopsAtOnce"])
def test_a_callback_that_cannot_be_used_is_refused(path):
    with pytest.raises(SpecInvalid) as raised:
        check(make_spec("train", callbacks=[path]), check_task=lambda spec: ())
    assert [problem.keys for problem in raised.value.problems] == [("callbacks", 0)]


@pytest.mark.parametrize("verb", SECTIONS)
def test_debugging_stops_at_a_breakpoint_and_raises_the_users_exception(verb, monkeypatch):
    stops = []
    monkeypatch.setattr("sys.breakpointhook", lambda: stops.append(os.getpid()))
    monkeypatch.setenv("BUG", "1")
    monkeypatch.delitem(sys.modules, MODULE, raising=False)
    with pytest.raises(LookupError) as raised:
        ripieno.run(make_spec(verb), debug=True)
    assert not Path("mlflow.db").exists(), "the task calls mlflow.set_experiment when it is imported"
    assert (stops, raised.value.args, raised.traceback[-1].name) == ([os.getpid()], (os.getpid(),), "loss")


def test_a_debug_run_continues_after_the_fix(monkeypatch):
    Path("spec.json").write_text(json.dumps(make_spec("chain")))
    monkeypatch.setattr("sys.breakpointhook", lambda: None)
    monkeypatch.setenv("BUG", "1")
    words = ("run", "spec.json", "--debug", "--name", "a", "--resume")
    failed = invoke(*words)
    assert (failed.exit_code, failed.stderr.count('  File "'), "LookupError" in failed.stderr) == (1, 1, True)
    monkeypatch.delenv("BUG")
    assert invoke(*words).exit_code == 0


def test_a_callback_stops_the_search_of_a_function_that_logs():
    search = {"objective": f"{MODULE}:objective", "space": {"x": {"choice": [*range(50)]}}, "metric": "loss"}
    spec = {"search": {**search, "trials": 50, "workers": 1}, "tracking": {"enabled": False}}
    outcome = ripieno.run({**spec, "callbacks": [f"{MODULE}:StopsAtOnce"]}, debug=True)
    assert (outcome.outcome, "stopped by" in dict(outcome.rows)) == ("done", True)
    assert outcome.done < 50
    assert (outcome.folder / "artifacts/trial-0/x.txt").exists()


def test_a_single_process_can_run_without_the_variables_of_a_process_group():
    words = ("--no-rank-variables", "--set", "tracking.enabled=false", "--", "sh", "-c", "env > seen")
    refused = invoke("run", "--nodes", 2, *words)
    assert (refused.exit_code, refused.output) == (2, Mentions("rank_variables"))
    assert invoke("run", "--debug", *words).exit_code == 0
    names = {line.partition("=")[0] for line in Path("seen").read_text().splitlines()}
    assert names & {"RANK", "LOCAL_RANK", "WORLD_SIZE", "MASTER_ADDR", "RIPIENO_SEED"} == {"RIPIENO_SEED"}


def test_a_command_is_debugged_as_one_rank():
    script = "echo $WORLD_SIZE $PPID > seen; exit 3"
    result = invoke("run", "--debug", "--nodes", 2, "--set", "tracking.enabled=false", "--", "sh", "-c", script)
    assert (result.exit_code, result.output) == (1, Mentions("code 3"))
    assert Path("seen").read_text().split() == ["1", str(os.getpid())]


@pytest.mark.parametrize("uri", ["file:///tmp/mlruns", "file:mlruns", "./mlruns", "localhost:5000"])
def test_a_folder_is_refused_as_tracking_uri(uri, monkeypatch):
    spec = make_spec("train", tracking={"uri": uri})
    with pytest.raises(SpecInvalid, match=r"sqlite:///mlflow\.db"):
        check(spec, check_task=lambda spec: ())
    monkeypatch.setenv("MLFLOW_ALLOW_FILE_STORE", "true")
    check(spec, check_task=lambda spec: ())


def test_a_deleted_experiment_is_refused_before_the_run_starts(tmp_path):
    client = MlflowClient(sqlite_uri(tmp_path))
    client.delete_experiment(id_ := client.create_experiment("ripieno"))
    Path("spec.json").write_text(json.dumps(make_spec("train", tracking={})))
    result = invoke("run", "spec.json", "--debug")
    assert (result.exit_code, f"restore --experiment-id {id_}" in result.stderr) == (2, True)
    assert not Path("runs").exists()


@pytest.mark.parametrize("source", ["checkpoint", "snapshot", "replicas"])
def test_an_unfinished_run_exports_its_newest_weights(tmp_path, source):
    """The reference is a finished run with the same steps, which saves every version."""
    exchange = "collective" if source == "replicas" else "central"
    every = digits_spec(tmp_path, exchange=exchange, checkpoints={"every": {"rounds": 1}, "keep": 99})
    reference = run_lifecycle.start(every, open_pool=make_virtual_opener())
    spec = digits_spec(
        tmp_path, exchange=exchange, checkpoints={"every": {"rounds": 3}} if source == "checkpoint" else {}
    )
    stop = StopAfter(150 if source == "replicas" else 45)
    spec = spec.model_copy(update={"times": spec.times.model_copy(update={"snapshot_s": 5.0})})
    outcome = run_lifecycle.start(spec, open_pool=make_virtual_opener(), observers=[stop], stop=stop)
    assert outcome.outcome == "interrupted"
    for snapshot in (outcome.folder / "snapshots").iterdir() if source == "checkpoint" else ():
        snapshot.unlink()
    result = invoke("export", outcome.run, "out", "--state", tmp_path)
    assert result.exit_code == 0, result.output
    step = int(result.stdout.partition("of step ")[2].split()[0])
    assert outcome.rounds - 4 <= step < 12
    expected = load_file(reference.folder / f"checkpoints/step-{step:08}.safetensors")
    torch.testing.assert_close(load_file("out/model.safetensors"), expected, rtol=0, atol=0)


def test_a_run_without_trained_weights_exports_nothing(tmp_path):
    stop = StopAfter(1)
    outcome = run_lifecycle.start(
        digits_spec(tmp_path / "runs"), open_pool=open_inline_pool, observers=[stop], stop=stop
    )
    result = invoke("export", outcome.run, "out")
    assert (result.exit_code, "train.checkpoints" in result.stderr) == (2, True)
    assert [path.name for path in tmp_path.iterdir()] == ["runs"]

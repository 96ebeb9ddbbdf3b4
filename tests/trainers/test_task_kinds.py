"""Every kind of Task under every verb: plain MLflow reproduces the reported score, or the manual lists a refusal."""

import json
import re
import runpy
import subprocess
import sys
from contextlib import chdir
from functools import cache
from pathlib import Path

import numpy as np
import pandas as pd
import pytest
import torch
from mlflow import MlflowClient
from scipy.special import softmax

import ripieno
from ripieno import Split
from ripieno.cluster.forkserver import ForkServer
from ripieno.orchestrator.runs.replay.model_export import export
from ripieno.orchestrator.spec import SpecInvalid
from ripieno.orchestrator.tracking import mlflow_writer_connection
from tests.support import plain_mlflow_user, task_kinds
from tests.support.digits_runs import open_inline_pool
from tests.support.huggingface_tasks import WORDS
from tests.support.model_routes import LOOP, TRAIN, predict, run, write_logged
from tests.support.raw_input_tasks import CLASSES
from tests.support.tracked_runs import sqlite_uri
from tests.tracking.test_model_routes import files, make_request  # noqa: F401

pytestmark = pytest.mark.integration

MANUAL = Path(__file__).parents[2] / "docs/pages/task-kinds.md"
ROW_KINDS = ("Table", "Functions", "Mappings", "Lightning", "Flower", "Text", "Pairs", "Adapter", "Image", "Audio")
TOKEN_KINDS = ("Tagging", "Answering", "Masked", "Causal", "Chat", "Seq2Seq")
KINDS = (*ROW_KINDS, "Regression", "TwoValues", "MultiLabel", *TOKEN_KINDS)
VERBS = ("train", "search", "federate", "merge", "ensemble", "compress", "predict")
TRACKED_KINDS = ("Table", "Lightning", "Flower", "Text")
"""One kind for each Task class. For the others, the test registers the exported folder, which is much faster."""

MAIN_PATHS = {("Text", "ensemble")}
SHORT = TRAIN | {"epochs": 2}


@pytest.fixture(autouse=True)
def project(files, request, monkeypatch):  # noqa: F811
    def fork_writer(streams):
        return writers.fork(mlflow_writer_connection.ENTRY, "", path=sys.path, streams=streams, outlives=True)

    if hasattr(request.node, "callspec") and request.node.callspec.params.get("kind") in TRACKED_KINDS:
        writers = request.getfixturevalue("writers")
        monkeypatch.setattr(mlflow_writer_connection, "_spawn_writer", fork_writer)
    monkeypatch.setenv("FLWR_TELEMETRY_ENABLED", "0")
    monkeypatch.chdir(files)
    monkeypatch.syspath_prepend(files)
    monkeypatch.setenv("HOME", str(files))


@pytest.fixture(scope="module")
def writers():
    """Yield a fork server for MLflow writers, whose imports would take much longer than a run."""
    libraries = ["lightning", "peft", "transformers.pipelines", "mlflow.transformers"]
    server = ForkServer.new([*libraries, "tests.support.fork_server_preloads"], {"OMP_NUM_THREADS": "1"})
    with server.acquire():
        yield server


@pytest.fixture(scope="module")
def ask_mlflow(tmp_path_factory):
    command = [sys.executable, "-I", plain_mlflow_user.__file__]
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    with subprocess.Popen(command, cwd=tmp_path_factory.mktemp("elsewhere"), **pipes) as user:

        def ask(*request):
            print(json.dumps(request), file=user.stdin, flush=True)
            reply = json.loads(user.stdout.readline())
            assert "error" not in reply, reply["error"]
            return reply

        yield ask


def name_task(kind):
    """Return the task's import path. A tracked kind has a file in the project, which its run then breaks."""
    module = task_kinds.__name__
    if kind == "Flower":
        pytest.importorskip("flwr")
        module = "tests.support.flower_kind"
    if kind not in TRACKED_KINDS:
        return f"{module}:{kind}"
    Path(f"edited_{kind}.py").write_text(f"from {module} import {kind}")
    return f"edited_{kind}:{kind}"


def edit_and_open_pool(started, spec, values):
    Path(f"{spec.task.partition(':')[0]}.py").write_text("raise ValueError('the next experiment')")
    return open_inline_pool(started, spec, values)


@cache
def train_source(folder, kind, lr):
    with chdir(folder):
        return run(name_task(kind), train=TRAIN | {"epochs": 3, "optimizer": {"name": "adam", "lr": lr}})


def make_section(kind, verb):
    def name_source(lr):
        return f"run:{train_source(Path.cwd(), kind, lr).run}"

    match verb:
        case "train":
            return SHORT
        case "search":
            space = {"optimizer.lr": {"choice": [0.01, 0.02]}}
            return SHORT | {"trials": 2, "method": "grid", "confirm": None, "space": space}
        case "federate":
            local = {} if kind == "Flower" else {"local": LOOP | {"epochs": 1}}
            by_label = {"partition": {"natural": {"by": "level" if kind == "Mappings" else "label"}}}
            clients = {"clients": 2} if kind in ("Flower", "Chat") else by_label
            return {"workers": 1, "rounds": 2, "keep_best": True, **local, **clients}
        case "compress":
            return {"workers": 1, "start": name_source(0.02), "method": "round", "max_loss": 0.5}
    method = "uniform" if verb == "merge" else {"ensemble": {"weights": "equal"}}
    return {"workers": 1, "sources": [name_source(0.02), name_source(0.005)], "method": method}


def register(kind, verb):
    """Run the verb, and return its outcome, the registry's URI and the model's."""
    task, name, section = name_task(kind), f"{kind}-{verb}", make_section(kind, verb)
    key, registry = "merge" if verb == "ensemble" else verb, sqlite_uri(Path.cwd())
    client = MlflowClient(registry, registry)
    if kind not in TRACKED_KINDS:
        unpadded = {"evaluation_batch_size": 1} if kind == "Answering" else {}  # transformers' loss counts padding
        outcome = run(task, **{key: section}, **unpadded)
        client.create_registered_model(name)
        client.create_model_version(name, write_logged(outcome).as_uri())
        return outcome, registry, f"models:/{name}/1"
    outcome = run(task, edit_and_open_pool, tracking={"uri": registry}, **{key: section | {"registered_as": name}})
    logged = client.get_run(client.get_model_version(name, "1").run_id).data
    assert logged.metrics["test_loss"] == pytest.approx(outcome.metrics["test_loss"])
    if "partition" in section:
        assert {f"lambda.{label}" for label in CLASSES} <= logged.metrics.keys()
        assert logged.tags["ripieno.kept_round"] in ("1", "2")
    return outcome, registry, f"models:/{name}/1"


def read_rows():
    return pd.DataFrame(task_kinds.Annotated().data(Split.TEST))


def make_body(kind):
    rows = read_rows()
    match kind:
        case "Table" | "Functions" | "Lightning" | "Flower":
            return make_request("table")
        case "Image" | "Audio":
            return make_request(kind.lower())
        case "Mappings":
            return {"inputs": [row["features"].tolist() for row in task_kinds.Mappings().data(Split.TEST)]}
        case "Pairs":
            return {"dataframe_records": [{"text": row.question, "text_pair": row.text} for row in rows.itertuples()]}
        case "Answering":
            return {"dataframe_records": rows[["question", "text"]].to_dict("records")}
    return {"inputs": list(rows.masked if kind == "Masked" else rows.text)}


def label_tokens(kind, row):
    """Return a row's texts, its labels for transformers, and its weight in the mean loss."""
    answer = WORDS.index(row.answer)
    match kind:
        case "Tagging":
            return [row.text], {"labels": [CLASSES.index(tag) for tag in row.tags]}, len(row.tags)
        case "Answering":
            return [row.question, row.text], {"start_positions": 2, "end_positions": row.end_positions}, 1
        case "Masked":
            return [row.masked], {"labels": row.unmasked}, 1
        case "Causal":
            return [row.sentence], {"labels": [*map(WORDS.index, row.sentence.split())]}, len(row.words)
        case "Chat":
            labels = [-100] * (len(row.words) + 3) + [answer, WORDS.index("[EOS]")]
            return [f"film {row.text} [EOS] a {row.answer} [EOS]"], {"labels": labels}, 2
    return [row.text], {"labels": [answer]}, 1


def read_ranked(found, labels):
    rows = [{cell["label"]: cell["score"] for cell in row} for row in found.to_numpy()]
    return pd.DataFrame(rows)[list(labels)].to_numpy()


def score_rows(kind, found):
    """Return the metrics that follow from the columns that a server or `predict` returned."""
    rows = read_rows()
    if kind == "Regression":
        return {"loss": ((found.get("score", found.get("prediction")) - rows.level) ** 2).mean()}
    if kind == "TwoValues":
        values = np.stack(found.prediction) if "prediction" in found else read_ranked(found, ["LABEL_0", "LABEL_1"])
        return {"loss": ((values - np.stack(rows.levels)) ** 2).mean()}
    if kind == "MultiLabel":
        scores = np.stack(found.probabilities) if "probabilities" in found else read_ranked(found, CLASSES)
        truth = np.array([[name in topics for name in CLASSES] for topics in rows.topics])
        likelihoods = np.abs(scores - ~truth)
        return {"loss": -np.log(likelihoods).mean(), "accuracy": (likelihoods > 0.5).all(1).mean()}
    if "label" in found:
        return {"accuracy": (found.label == rows.label).mean()}
    probabilities = np.stack(found.probabilities) if "probabilities" in found else softmax(found.to_numpy(), axis=1)
    loss = -np.log(probabilities[rows.index, rows.level.astype(int)]).mean()
    return {"loss": loss} if kind == "Mappings" else {"loss": loss, "accuracy": (found.prediction == rows.label).mean()}


def assert_scores(outcome, scores):
    assert scores == pytest.approx({name: outcome.metrics[f"test_{name}"] for name in scores}, rel=1e-4, abs=1e-6)


def assert_served(kind, outcome, registry, model, ask_mlflow):
    labeled = [label_tokens(kind, row) for row in read_rows().itertuples()] if kind in TOKEN_KINDS else []
    reply = ask_mlflow(registry, model, make_body(kind), [row[:2] for row in labeled])
    if labeled:
        assert len(reply["predictions"]) == len(labeled)
        assert_scores(outcome, {"loss": np.average(reply["losses"], weights=[row[2] for row in labeled])})
        return
    found = pd.DataFrame(reply["predictions"])
    assert_scores(outcome, score_rows(kind, found))
    if kind in ROW_KINDS and "score" in found:  # other weights could have the same accuracy
        np.testing.assert_allclose(found.score, assert_predicted(kind, outcome).confidence, rtol=1e-4)


def assert_predicted(kind, outcome):
    found = predict(name_task(kind), outcome)
    assert len(found) == len(read_rows())
    match kind:
        case "Masked" | "Causal":
            assert_scores(outcome, {"loss": np.average(found.loss, weights=found.tokens)})
        case "Tagging":
            hits = np.concatenate(found.prediction) == np.concatenate(read_rows().tags)
            assert_scores(outcome, {"accuracy": hits.mean()})
        case "Answering":
            assert all(span in text for span, text in zip(found.prediction, read_rows().text, strict=True))
        case "Chat" | "Seq2Seq":
            assert list(found.target) == list(read_rows().answer)
        case _:
            assert_scores(outcome, score_rows(kind, found))
    return found


def find_refusal(subject, verb):
    """Return the part of the error that the manual's table quotes for a task and a verb, or None."""
    for line in MANUAL.read_text().partition("## Refusals")[2].splitlines():
        cells = line.split("|")[1:-1]
        if cells and f"`{subject}`" in cells[0] and f"`{verb}`" in cells[1]:
            return re.escape(cells[2].strip(' "'))
    return None


CELLS = [
    pytest.param(kind, verb, marks=() if (kind, verb) in MAIN_PATHS else pytest.mark.soak)
    for kind in KINDS
    for verb in VERBS
]


@pytest.mark.timeout(300)
@pytest.mark.parametrize(("kind", "verb"), CELLS)
def test_plain_mlflow_reproduces_the_reported_score(kind, verb, ask_mlflow):
    if refusal := find_refusal(getattr(getattr(task_kinds, kind, None), "head", kind), verb):
        with pytest.raises(SpecInvalid, match=refusal):
            register(kind, verb)
    elif verb == "predict":
        assert_predicted(kind, train_source(Path.cwd(), kind, 0.02))
    else:
        assert_served(kind, *register(kind, verb), ask_mlflow)


@pytest.mark.soak
@pytest.mark.parametrize("verb", ["train", "search"])
def test_a_flower_app_without_data_is_refused(verb):
    pytest.importorskip("flwr")
    with pytest.raises(SpecInvalid, match=find_refusal("ClientApp", verb) or "no entry in the manual"):
        run("tests.support.flower_kind:app", **{verb: make_section("Flower", verb)})


@pytest.mark.soak
@pytest.mark.parametrize("member", ["Text", "Adapter", "MultiLabel", "Lightning"])
def test_an_ensemble_scores_the_weighted_mean_of_its_members_probabilities(member):
    outcome = run(name_task(member), merge=make_section(member, "ensemble") | {"method": "ensemble"})
    parts = [predict(name_task(member), train_source(Path.cwd(), member, lr)) for lr in (0.02, 0.005)]
    weights = ripieno.load(outcome.run).weights.numpy()
    mean = np.average([np.stack(part.probabilities) for part in parts], axis=0, weights=weights)
    pd.read_csv("test.csv").drop(columns="label").to_csv("new.csv", index=False)
    found = predict(name_task(member), outcome, files="new.csv")
    np.testing.assert_allclose(np.stack(found.probabilities), mean, atol=1e-5)
    assert_scores(outcome, score_rows(member, found))


@pytest.mark.soak
def test_a_stacked_text_ensemble_is_exported_with_its_predictor(tmp_path):
    options = {"method": {"ensemble": {"weights": "stacked"}}, "negative_flips": 0.9}
    options["base"] = make_section("Text", "compress")["start"]
    outcome = run(name_task("Text"), merge=make_section("Text", "ensemble") | options)
    export(outcome.run, Path("runs"), tmp_path / "exported")
    predictor = runpy.run_path(str(tmp_path / "exported/ripieno_predictor.py"))["Predictor"]()
    found = predictor.predict(pd.read_csv("test.csv"))
    assert_scores(outcome, score_rows("Text", found))
    np.testing.assert_allclose(found.score, assert_predicted("Text", outcome).confidence, rtol=1e-4)


@pytest.mark.parametrize("method", ["forward", "network"])
def test_a_lightning_step_may_call_forward_or_the_whole_network(method, monkeypatch):
    section = make_section("Lightning", "ensemble")
    expected = run(name_task("Lightning"), merge=section)
    monkeypatch.setattr(task_kinds.Module, "score", lambda self, features: getattr(self, method)(features))
    outcome = run(name_task("Lightning"), merge=section)
    assert outcome.metrics["test_loss"] == expected.metrics["test_loss"]
    assert_predicted("Lightning", outcome)


@pytest.mark.parametrize(
    "score",
    [
        lambda self, features: self.network[2](self.network[0](features).tanh()),
        lambda self, features: self(features) + self.network[0](features),
        lambda self, features: torch.matmul(features, self.network[0].weight.T),
    ],
    ids=["layers", "forward and a layer", "parameters"],
)
def test_a_lightning_step_that_would_score_only_one_member_is_refused(score, monkeypatch):
    section = make_section("Lightning", "ensemble")
    monkeypatch.setattr(task_kinds.Module, "score", score)
    with pytest.raises(SpecInvalid, match=find_refusal("LightningTask", "ensemble") or "no entry in the manual"):
        run(name_task("Lightning"), merge=section)


def test_a_task_that_does_not_name_its_targets_is_refused(monkeypatch):
    section = make_section("Mappings", "ensemble")
    monkeypatch.delattr(task_kinds.Mappings, "select_batch_targets")
    with pytest.raises(SpecInvalid, match=find_refusal("Task", "ensemble") or "no entry in the manual"):
        run(name_task("Mappings"), merge=section)

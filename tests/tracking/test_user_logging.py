"""Everything that user code logs, through Ripieno or MLflow, is stored only in the run's folder."""

import json
import subprocess
import sys
from functools import partial

import mlflow
import numpy as np
import pytest
import torch
from matplotlib.figure import Figure
from PIL import Image

from ripieno._shared.run_logging import (
    log_file,
    log_image,
    log_metrics,
    log_params,
    log_scope,
    log_text,
    log_to,
    mute_logging,
)
from ripieno.cluster.text_sanitizing import SECRETS_ENV
from ripieno.orchestrator.engine.storage.user_logged_data import RECORDS, UserLog, read_records
from tests.support.tracked_runs import sqlite_uri


@pytest.fixture
def folder(tmp_path, monkeypatch):
    """The folder of a run that takes the logging calls. MLflow's own store would be created in `stray`."""
    run, stray = tmp_path / "run", tmp_path / "stray"
    run.mkdir()
    stray.mkdir()
    monkeypatch.chdir(stray)
    monkeypatch.setenv("MLFLOW_TRACKING_URI", f"sqlite:///{stray}/mlflow.db")
    with log_to(partial(UserLog(run).add, "worker-0")):
        yield run
    assert not list(stray.iterdir())


def read(folder, kind):
    return [record[kind] for record in read_records(folder, 0, 1000)[0] if kind in record]


def call_mlflow(tmp_path):
    (tmp_path / "a.bin").write_bytes(b"\0\1")
    mlflow.set_experiment("mine")
    with mlflow.start_run(run_name="mine"), mlflow.start_run(nested=True) as run:
        mlflow.log_metrics({"a": 1.0, "b": 2.0}, step=3)
        mlflow.log_metric("c", 3.0, synchronous=False).wait()
        mlflow.MlflowClient().log_param(run.info.run_id, "p", 1)
    mlflow.end_run()
    mlflow.set_tag("t", "x")
    mlflow.log_artifact(str(tmp_path / "a.bin"), "files")
    mlflow.log_dict({"k": 1}, "d.json")
    mlflow.log_figure(Figure(), "f.png")
    mlflow.log_image(np.zeros((4, 4), "uint8"), key="k", step=1, synchronous=False)
    for number in range(2):
        mlflow.log_table({"n": [number]}, "tables/t.json")


def test_mlflow_calls_are_stored_in_the_run(folder, tmp_path):
    call_mlflow(tmp_path)
    assert (read(folder, "metrics"), read(folder, "step")) == ([{"a": 1.0, "b": 2.0}, {"c": 3.0}], [3, 0])
    assert (read(folder, "params"), read(folder, "tags")[0]) == ([{"p": "1"}], {"t": "x"})
    artifacts = folder / "artifacts"
    assert (artifacts / "files/a.bin").read_bytes() == b"\0\1"
    assert json.loads((artifacts / "d.json").read_text()) == {"k": 1}
    assert json.loads((artifacts / "tables/t.json").read_text())["data"] == [[0], [1]]
    assert sorted(Image.open(file).format for file in (artifacts / "images").iterdir()) == ["PNG", "WEBP"]
    assert Image.open(artifacts / "f.png").format == "PNG"


def test_muted_calls_do_nothing(folder, tmp_path):
    with mute_logging():
        call_mlflow(tmp_path)
        mlflow.MlflowClient().log_metric("another run", "a", 1.0)
        log_metrics({"a": 1})
        log_text("a", "a.txt")
    assert not list(folder.iterdir())


@pytest.mark.soak
def test_a_model_that_is_logged_with_mlflow_is_stored_as_files(folder):
    mlflow.pytorch.log_model(
        torch.nn.Linear(2, 1), name="own", pip_requirements=[], input_example=np.zeros((2, 2), "float32")
    )
    assert (folder / "artifacts/own/MLmodel").exists()
    assert read(folder, "model") == ["own"]


@pytest.mark.soak
def test_registering_from_user_code_is_refused(folder, tmp_path, monkeypatch):
    monkeypatch.setattr("mlflow.tracking._model_registry.utils._registry_uri", sqlite_uri(tmp_path))
    example = np.zeros((2, 2), "float32")
    logged = mlflow.pytorch.log_model(torch.nn.Linear(2, 1), name="own", pip_requirements=[], input_example=example)
    with pytest.raises(mlflow.MlflowException, match="registered_as"):
        mlflow.register_model(logged.model_uri, "own")
    assert not mlflow.MlflowClient().search_model_versions("name = 'own'")


@pytest.mark.slow
def test_other_runs_can_be_read_and_mlflow_is_unchanged_outside_of_a_run(tmp_path):
    client = mlflow.MlflowClient(sqlite_uri(tmp_path))
    with mute_logging():
        assert mlflow.active_run() is not None
    assert mlflow.active_run() is None
    run_id = client.create_run("0").info.run_id
    client.log_metric(run_id, "a", 1.0)
    with mute_logging():
        assert client.get_run(run_id).data.metrics == {"a": 1.0}


@pytest.mark.slow
def test_mlflow_is_redirected_when_it_is_imported_later(tmp_path):
    program = (
        "import sys; from ripieno._shared.run_logging import log_to\n"
        "with log_to(lambda record, file: print(record['metrics'])):\n"
        "    assert not {'mlflow', 'torch'} & sys.modules.keys()\n"
        "    from mlflow import log_metric; log_metric('a', 1)"
    )
    printed = subprocess.run([sys.executable, "-c", program], cwd=tmp_path, capture_output=True, text=True, check=True)
    assert printed.stdout == "{'a': 1.0}\n"
    assert not list(tmp_path.iterdir())


@pytest.mark.slow
def test_logging_works_without_the_internals_of_mlflow(tmp_path):
    program = (
        "import mlflow.utils.validation; from ripieno._shared.run_logging import log_to\n"
        "del mlflow.utils.validation._validate_metric\n"
        "with log_to(lambda record, file: print(record)), mlflow.start_run():\n"
        "    mlflow.log_metric('a', 1, 7); mlflow.log_params({'p': 2}); mlflow.log_dict({}, 'd.json')\n"
        "    mlflow.log_artifact(mlflow.__file__, 'code')"
    )
    printed = subprocess.run([sys.executable, "-c", program], cwd=tmp_path, capture_output=True, text=True, check=True)
    assert all(part in printed.stdout for part in ("{'a': 1.0}", "'step': 7", "{'p': '2'}", "d.json", "code/__init__"))
    assert not list(tmp_path.iterdir())


def test_a_scope_gives_the_prefix_and_the_default_step(folder):
    with log_scope("trial-2", step=5):
        log_metrics({"a": torch.tensor([0.5], requires_grad=True), "b": np.float32("nan")})
        log_metrics({"a": 1}, step=9)
        mlflow.log_text("x", "x.txt")
    assert [list(metrics) for metrics in read(folder, "metrics")] == [["a", "b"], ["a"]]
    assert read(folder, "child") == ["trial-2"] * 2
    assert (read(folder, "step"), read(folder, "file")) == ([5, 9], ["trial-2/x.txt"])


@pytest.mark.parametrize(
    "image",
    [
        torch.full((3, 2, 5), 0.2, dtype=torch.bfloat16),
        torch.full((2, 5), 51),
        np.full((2, 5, 1), 0.2),
        np.full((3, 2, 5), 51, "uint8"),
        Image.new("L", (5, 2), 51),
    ],
)
def test_images_of_every_layout_have_the_same_pixels(folder, image):
    log_image(image, "gray")
    assert np.asarray(Image.open(folder / "artifacts/gray.png").convert("L")).tolist() == [[51] * 5] * 2


def test_a_folder_is_logged_with_its_structure(folder, tmp_path):
    (tmp_path / "out/deep").mkdir(parents=True)
    (tmp_path / "out/deep/empty").touch()
    log_file(tmp_path / "out")
    assert (folder / "artifacts/out/deep/empty").read_bytes() == b""


@pytest.mark.parametrize("name", ["", ".", "/etc/a", "../a", "a/../../b", "a\0", "a\n", "x" * 300])
def test_an_artifact_stays_inside_the_run_folder(folder, name):
    with pytest.raises(ValueError, match="relative path"):
        log_text("x", name)
    assert not list(folder.iterdir())


@pytest.mark.parametrize("value", ["high", None, torch.ones(2)])
def test_a_non_numeric_metric_is_named(folder, value):
    with pytest.raises(TypeError, match="'f1'"):
        log_metrics({"f1": value})


def test_secrets_are_not_stored(folder, monkeypatch):
    monkeypatch.setenv("TOKEN", "s3cr3t")
    monkeypatch.setenv(SECRETS_ENV, "TOKEN")
    log_params({"token": "s3cr3t", "database": "postgresql://me:s3cond@db"})
    log_text("x" * 8190 + "s3cr3t\ns3cr3t", "s3cr3t.txt")
    mlflow.log_dict({"token": "s3cr3t"}, "config.yaml")
    files = [file for file in folder.rglob("*") if file.is_file()]
    assert len(files) == 3
    assert not any("s3c" in file.name + file.read_text() for file in files)


def test_a_truncated_record_does_not_corrupt_the_others(tmp_path):
    (tmp_path / RECORDS).write_text('{"params": {"a": "1"}}\n{"par')
    UserLog(tmp_path).add("worker-0", {"params": {"b": "2"}}, None)
    assert read(tmp_path, "params") == [{"a": "1"}, {"b": "2"}]

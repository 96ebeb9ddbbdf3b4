"""Raw inputs give a run's reported metrics and class names, whichever verb made the model and whoever loads it."""

import base64
import json
import runpy
import shutil
from contextlib import chdir
from pathlib import Path

import numpy as np
import pandas as pd
import pytest
import torch
from safetensors.torch import load_file, save_file

import ripieno
from ripieno.orchestrator.runs.replay.model_export import NotExported, export
from ripieno.orchestrator.runs.replay.weight_verification import replay
from ripieno.orchestrator.spec import SpecInvalid
from ripieno.trainers.merging.merge_command import Request, run_request
from ripieno.trainers.weights.model_description import read_description
from tests.support import raw_input_tasks as tasks
from tests.support.model_routes import LOOP, STILL, TRAIN, invoke, load_logged, predict, run, serve
from tests.support.raw_input_tasks import CLASSES

pytestmark = pytest.mark.integration


SEARCH = {
    **TRAIN,
    "epochs": 1,
    "trials": 2,
    "keep": 2,
    "method": "grid",
    "space": {"optimizer.lr": {"choice": [0.001, 0.002]}},
}
VERBS = {
    "train": {"train": TRAIN},
    "federate": {
        "federate": {"workers": 1, "clients": 2, "rounds": 3, "aggregation": "fedavg", "local": LOOP | {"epochs": 3}}
    },
    "search, merge": {"train": TRAIN, "then": [{"search": SEARCH}, {"merge": {"workers": 1, "method": "uniform"}}]},
    "compress": {"train": TRAIN, "then": [{"compress": {"workers": 1, "method": "round", "max_loss": 0.2}}]},
}


@pytest.fixture(scope="module")
def files(tmp_path_factory):
    from tests.support.huggingface_tasks import checkpoints

    with chdir(folder := tmp_path_factory.mktemp("raw")):
        checkpoints(Path())
        tasks.write_checkpoints()
        tasks.write_files(media=True)
    return folder


@pytest.fixture(autouse=True)
def project(files, tmp_path, monkeypatch):
    monkeypatch.chdir(shutil.copytree(files, tmp_path / "project"))
    monkeypatch.setenv("HOME", str(tmp_path))


def assert_reported(outcome, names, probabilities=None):
    labels = pd.read_csv("test.csv").label
    assert set(names) <= set(CLASSES)
    assert (labels == list(names)).mean() == pytest.approx(outcome.metrics["test_accuracy"])
    if probabilities is not None:
        loss = -np.log([row[CLASSES.index(label)] for row, label in zip(probabilities, labels, strict=True)]).mean()
        assert loss == pytest.approx(outcome.metrics["test_loss"], rel=1e-3)


def predict_exported(kind, folder="exported"):
    """Return names and probabilities without any code of Ripieno's."""
    from scipy import io, signal
    from transformers import pipeline

    rows = pd.read_csv("test.csv")
    if kind == "table":
        found = runpy.run_path(f"{folder}/ripieno_predictor.py")["Predictor"]().predict(rows.iloc[:, ::-1])
        return found.prediction, found.probabilities
    inputs = list(rows[kind])
    if kind == "audio":  # the pipeline needs ffmpeg for files
        clips = [(rate, clip.reshape(len(clip), -1)[:, 0] / 32768) for rate, clip in map(io.wavfile.read, inputs)]
        inputs = [signal.resample_poly(clip, 16_000, rate).astype("float32") for rate, clip in clips]
    ranked = pipeline(f"{kind}-classification", folder)(inputs, top_k=3)
    scores = [{one["label"]: one["score"] for one in row} for row in ranked]
    return [row[0]["label"] for row in ranked], [[row[name] for name in CLASSES] for row in scores]


def make_request(kind):
    rows = pd.read_csv("test.csv")
    if kind == "table":
        return {"dataframe_records": rows[["evening", "id", "morning"]].to_dict("records")}
    return {"inputs": [x if kind == "text" else base64.b64encode(Path(x).read_bytes()).decode() for x in rows[kind]]}


def read_answer(answer):
    found = pd.DataFrame(answer["predictions"])
    return (found.label,) if "label" in found else (found.prediction, found.probabilities)


@pytest.mark.parametrize("verb", VERBS)
@pytest.mark.parametrize("kind", ["table", "text", "image", "audio"])
def test_raw_inputs_give_the_reported_metrics_by_every_route(kind, verb):
    outcome = run(kind.title(), **VERBS[verb])
    pd.read_csv("test.csv", dtype=str).drop(columns="label").iloc[:, ::-1].to_csv("new.csv", index=False)
    change_training_file("classes", "columns", "scale")

    found = predict(kind.title(), outcome, files="new.csv")
    assert_reported(outcome, found.prediction, found.probabilities)
    assert list(found.id) == [f"{number:05}" for number in range(24)]
    export(outcome.run, Path("runs"), Path("exported"))
    assert_reported(outcome, *predict_exported(kind))
    served = load_logged(outcome)
    assert_reported(outcome, *read_answer(invoke(served, make_request(kind))))
    assert served.metadata.metadata["classes"] == list(CLASSES)
    assert "inputs" not in served.metadata.metadata


@pytest.mark.soak
@pytest.mark.timeout(600)
@pytest.mark.parametrize("kind", ["table", "image", "audio"])
def test_a_registered_model_answers_through_a_real_server(kind):
    outcome = run(kind.title(), train=TRAIN | {"registered_as": "levels@best"}, tracking={})
    with serve("models:/levels@best", outcome.tracking_uri) as post:
        assert_reported(outcome, *read_answer(post(make_request(kind)).json()))
        refused = post({"inputs": [str(Path(f"test-00.{'png' if kind == 'image' else 'wav'}").absolute())]})
        assert refused.status_code == 400


def change_training_file(*changes):
    rows = pd.read_csv("train.csv", dtype={"id": str})
    rows = rows.iloc[[*range(1, 24), 0]] if "classes" in changes else rows  # a rotation is not its own inverse
    rows = rows.iloc[:, ::-1] if "columns" in changes else rows
    rows = rows.assign(morning=rows.morning * 3) if "scale" in changes else rows
    rows.to_csv("train.csv", index=False)


@pytest.mark.parametrize(("first", "second"), [("Table", "Table"), ("Text", "Rotated")])
def test_the_same_classes_in_another_order_are_aligned(first, second):
    trained = run(first, train=TRAIN)
    change_training_file("classes")
    started = run(second, train=STILL | {"start": f"run:{trained.run}"})
    assert read_description(started.model_file).interface.classes == ["mid", "high", "low"]
    assert replay(started.folder).same
    merge = {"workers": 1, "sources": [f"run:{trained.run}", f"run:{started.run}"], "method": "uniform"}
    others = [started, run(second, merge=merge)]
    if first == "Table":
        others.append(run(second, merge=merge | {"method": "ensemble"}))
    else:
        export(trained.run, Path("runs"), Path("exported"))
        export(started.run, Path("runs"), Path("rotated"))
        others += [run("FromExport", train=STILL), run(second, train=STILL | {"start": "exported"})]
        assert merge_folders("uniform", "rotated", "exported") == 0
        assert_reported(trained, *predict_exported("text", "merged"))
        assert_reported(trained, predict(first, "merged", files="test.csv").prediction)
    for outcome in others:
        assert outcome.metrics["test_loss"] == pytest.approx(trained.metrics["test_loss"], rel=1e-4)
    found = predict(second, trained)
    assert_reported(trained, found.prediction, found.probabilities)
    assert list(found.target) == list(pd.read_csv("test.csv").label)


def merge_folders(method, *models, base=None):
    return run_request(Request(method, models, Path("merged"), base, (), 10**9, 1, False, False))


@pytest.mark.parametrize("method", ["uniform", "ensemble", "without a task"])
@pytest.mark.parametrize("change", ["scale", "names"])
def test_a_merge_of_other_classes_or_preprocessing_is_refused_with_both_values(method, change):
    first, mean = run("Table", train=STILL), pd.read_csv("train.csv").morning.mean()
    change_training_file(change)
    for file in Path().glob("*.csv") if change == "names" else ():
        file.write_text(file.read_text().replace("mid", "medium"))
    sources = [f"run:{first.run}", f"run:{run('Table', train=STILL).run}"]
    task, section = ("", {"method": "uniform"}) if " " in method else ("Table", {"workers": 1, "method": method})
    with pytest.raises(SpecInvalid) as refused:
        run(task, merge={"sources": sources, **section})
    for value in ("'mid'", "'medium'") if change == "names" else (f"{int(mean)}.", f"{int(3 * mean)}."):
        assert value in str(refused.value)


@pytest.mark.parametrize(
    ("key", "change", "value"),
    [("continues", "classes", "'high', 'low'"), ("start", "columns", "'evening', 'morning'")],
)
def test_an_order_that_cannot_be_aligned_is_refused(key, change, value):
    trained = run("Table", train=STILL)
    change_training_file(change)
    section = STILL | {"epochs": 2, key: "run:" * (key == "start") + trained.run}
    with pytest.raises(SpecInvalid, match=value):
        run("Table", train=section)


def test_a_model_without_a_description_still_loads():
    trained = run("Table", train=TRAIN)
    save_file(load_file(trained.model_file), "bare.safetensors")
    assert (
        run("Table", train=STILL | {"start": "bare.safetensors"}).metrics["test_loss"] == trained.metrics["test_loss"]
    )
    assert_reported(trained, predict("Table", "bare.safetensors", files="test.csv").prediction)


@pytest.mark.parametrize(("task", "method"), [("ScaledByNumpy", "data"), ("ScaledInMetrics", "metrics")])
def test_a_served_model_refuses_raw_rows_if_its_preprocessing_cannot_travel(task, method):
    from mlflow import MlflowException

    trained = run(task, train=STILL)
    served = load_logged(trained)
    for raw in (make_request("table"), {"inputs": [[1, 1]]}):
        with pytest.raises(MlflowException, match=f"{task}.{method}"):
            invoke(served, raw)
    assert served.predict(served.input_example).shape == (2, 3)
    expected = ripieno.load(trained.run)(torch.ones(1, 2)).detach()
    np.testing.assert_allclose(invoke(served, {"inputs": {"prepared": [[1, 1]]}})["predictions"], expected, atol=1e-6)
    with pytest.raises(NotExported, match=f"{task}.{method}"):
        export(trained.run, Path("runs"), Path("exported"))


def test_a_transform_that_was_not_saved_must_be_unchanged():
    trained = run("ScaledByNumpy", train=STILL)
    found = predict("ScaledByNumpy", trained, files="test.csv")
    assert_reported(trained, found.prediction, found.probabilities)
    change_training_file("scale")
    with pytest.raises(SpecInvalid, match="transform"):
        predict("ScaledByNumpy", trained, files="test.csv")


def test_named_columns_and_arrays_are_raw_values():
    from mlflow import MlflowException

    rows = pd.read_csv("test.csv")
    array = rows[["morning", "evening"]].to_numpy("float32")
    for task in ("Unscaled", "Table"):
        served = load_logged(trained := run(task, train=STILL))
        assert_reported(trained, served.predict(rows).prediction)
        assert_reported(trained, *read_answer(invoke(served, rows.to_csv(index=False), "text/csv")))
        assert_reported(trained, *read_answer(invoke(served, {"inputs": rows[["evening", "morning"]].to_dict("list")})))
        for bad in (rows.drop(columns="evening"), rows.assign(evening=None), rows.assign(evening="many")):
            with pytest.raises(MlflowException, match="evening"):
                served.predict(bad)
        with pytest.raises(MlflowException, match="morning"):
            served.predict(pd.DataFrame(array, columns=["am", "pm"]))
        scores = torch.from_numpy(served.predict(array))
        assert_reported(trained, [CLASSES[index] for index in scores.argmax(1)], scores.double().softmax(1).numpy())
        expected = ripieno.load(trained.run)(torch.tensor(array)).detach()
        np.testing.assert_allclose(served.predict({"prepared": array}), expected, atol=1e-6)


def test_texts_that_data_prepares_are_named_at_registration_and_refused_as_files():
    from mlflow import MlflowClient

    trained = run("PreparedInData", train=STILL | {"registered_as": "levels"}, tracking={})
    assert "PreparedInData.data" in dict(trained.rows)["in MLflow"]
    version = MlflowClient(trained.tracking_uri, trained.tracking_uri).get_model_version("levels", "1")
    assert "PreparedInData.data" in version.tags["ripieno.inputs"]
    with pytest.raises(SpecInvalid, match="preprocess_row"):
        predict("PreparedInData", trained, files="test.csv")


def test_preprocess_row_applies_to_files():
    trained = run("PreparedPerRow", train=TRAIN)
    assert trained.metrics == run("PreparedInData", train=TRAIN).metrics
    found = predict("PreparedPerRow", trained, files="test.csv")
    assert_reported(trained, found.prediction, found.probabilities)


def test_image_files_are_predicted_with_the_processor_of_the_training():
    trained = run("Image", train=TRAIN)
    config = Path("vit/preprocessor_config.json")
    config.write_text(config.read_text().replace("0.2", "0.9"))
    found = predict("Image", trained, files="test-*")
    assert list(found.file) == list(pd.read_csv("test.csv").image)
    assert_reported(trained, found.prediction, found.probabilities)
    export(trained.run, Path("runs"), Path("exported"))
    assert_reported(trained, *predict_exported("image"))


def test_another_vocabulary_is_refused():
    trained, file = run("Text", train=STILL), Path("bert/tokenizer.json")
    tokenizer = json.loads(file.read_text())
    tokenizer["model"]["vocab"] |= {"good": 4, "bad": 2}
    file.write_text(json.dumps(tokenizer))
    with pytest.raises(SpecInvalid, match="tokenizer"):
        predict("Text", trained, files="test.csv")


@pytest.mark.parametrize("classes", [CLASSES, ()])
def test_class_ids_never_get_the_names_of_the_checkpoints_other_classes(classes, monkeypatch):
    images = torch.randn(3, 3, 8, 8, generator=torch.Generator().manual_seed(0))
    rows = type("Rows", (list,), {"classes": classes})((images[n % 3], n % 3) for n in range(24))
    monkeypatch.setattr(tasks.Image, "classes", ())
    monkeypatch.setattr(tasks.Image, "data", lambda self, split: rows)
    trained, expected = run("Image", train=TRAIN), list(classes or range(3))
    assert list(predict("Image", trained).prediction[:3]) == expected
    assert list(load_logged(trained).predict({"pixel_values": images.numpy()}).prediction) == expected


@pytest.mark.parametrize("checkpoint", ["gpt", "vit"])
def test_a_checkpoint_whose_names_transformers_maps_is_a_start_and_a_base(checkpoint, monkeypatch):
    task = "tests.support.huggingface_tasks:Speech" if checkpoint == "gpt" else "Image"
    if checkpoint == "gpt":  # as in openai-community/gpt2
        state = {name.removeprefix("transformer."): x for name, x in load_file("gpt/model.safetensors").items()}
        save_file({**state, "h.0.attn.bias": torch.ones(1, 1, 8, 8).tril()}, "gpt/model.safetensors", {"format": "pt"})
    else:
        tasks.Image().model().save_pretrained("vit")
    short = TRAIN | {"epochs": 1, "optimizer": {"name": "sgd", "lr": 0.01}}
    first, second = run(task, train=short), run(task, train=short, seed=1)
    assert run(task, train=short | {"start": checkpoint}).weights_sha256 == first.weights_sha256
    sources = [str(outcome.model_file) for outcome in (first, second)]
    merged = run(task, merge={"workers": 1, "sources": sources, "base": checkpoint, "method": "ties", "metric": "loss"})
    assert merged.metrics["test_loss"] == pytest.approx(first.metrics["test_loss"], rel=0.2)
    request = Request("task_arithmetic", sources, Path("merged"), checkpoint, ["alpha=1"], 10**9, 1, False, False)
    assert run_request(request) == 0
    models = [ripieno.load(outcome.run) for outcome in (first, second)]
    models += [type(models[0]).from_pretrained(folder) for folder in (checkpoint, "merged")]
    for a, b, base, found in zip(*(model.parameters() for model in models), strict=True):
        torch.testing.assert_close(found, a + b - base)


def test_a_regression_on_encoded_images_and_filled_cells_is_served(monkeypatch):
    import pyarrow as pa
    import pyarrow.parquet as pq

    files = [Path(f"test-{number:02}.png").read_bytes() for number in range(0, 24, 4)]
    rows = [{"scan": {"bytes": file, "path": ""}, "age": n / 2 or None, "y": n / 3} for n, file in enumerate(files)]
    pq.write_table(pa.Table.from_pylist(rows), "scans.parquet")

    def transform(scan, age, y):
        return torch.stack([(scan / 255).mean((1, 2, 3)), age.float()], dim=1), y.float()

    data = tasks.ArrowData("scans.parquet", transform=transform, nulls={"age": 9.0})
    monkeypatch.setattr(tasks.Table, "data", lambda self, split: data)
    monkeypatch.setattr(tasks.Table, "model", lambda self: torch.nn.Linear(2, 1))
    monkeypatch.setattr(
        tasks.Table, "loss", lambda self, model, batch: (model(batch[0])[:, 0] - batch[1]).square().mean()
    )
    served = load_logged(trained := run("Table", train=STILL))
    request = [{"scan": base64.b64encode(row["scan"]["bytes"]).decode(), "age": row["age"]} for row in rows]
    for key in ("inputs", "dataframe_records"):
        errors = pd.DataFrame(invoke(served, {key: request})["predictions"]).prediction - np.arange(6) / 3
        assert (errors**2).mean() == pytest.approx(trained.metrics["test_loss"], rel=1e-5)


def test_columns_of_floats_are_named_in_the_signature_of_a_model_that_takes_no_array():
    for file in Path().glob("*.csv"):
        pd.read_csv(file).astype({"evening": float}).to_csv(file, index=False)
    served = load_logged(trained := run("TwoInputs", train=STILL))
    assert served.metadata.get_input_schema().input_names() == ["morning", "evening"]
    assert_reported(trained, *read_answer(invoke(served, make_request("table"))))
    assert_reported(trained, *read_answer(invoke(served, Path("test.csv").read_text(), "text/csv")))

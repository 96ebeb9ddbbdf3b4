"""Batch inference, and stages that read the previous one, in one process."""

import shutil

import pyarrow.parquet as pq
import pytest
import torch

import ripieno
from ripieno import Split
from ripieno._shared.run_logging.data_files import WatchedFiles
from ripieno.orchestrator.engine.storage.run_folder import RunFolder, get_shared_memory_path
from ripieno.orchestrator.engine.worker_pools.simulated_pool import Faults
from ripieno.orchestrator.records.stored_run_reader import read_run
from ripieno.orchestrator.runs.lifecycle.debug_run import check_for_debugging
from ripieno.orchestrator.runs.lifecycle.existing_run_detection import SpecMismatch, find_existing_run
from ripieno.orchestrator.runs.lifecycle.multi_stage_run import run_chain
from ripieno.orchestrator.runs.lifecycle.run_lifecycle import resume, start
from ripieno.orchestrator.runs.preflight import check
from ripieno.orchestrator.runs.preflight.check_environment import check_splits
from ripieno.orchestrator.runs.replay.artifact_download import download
from ripieno.orchestrator.runs.replay.weight_verification import replay, replay_all
from ripieno.orchestrator.runs.simulation import Assumptions, CannotSimulate, simulate_quorums
from ripieno.orchestrator.runtime.models.previous_stage_artifacts import map_previous_files
from ripieno.orchestrator.runtime.workers.model_loading import open_previous
from ripieno.orchestrator.spec import SpecInvalid
from ripieno.orchestrator.tracking import FinalRecord
from ripieno.orchestrator.tracking.dataset_description import describe_datasets
from ripieno.trainers import Context, run_kind
from ripieno.trainers.tabular_files.prediction_table import decode_table
from ripieno.trainers.tasks.example_model_inputs import CallUnknown
from tests.support import predict_tasks, standin
from tests.support.digits_runs import StopAfter, digits_spec, make_virtual_opener, open_inline_pool
from tests.support.digits_task import Digits
from tests.support.message_assertions import Mentions
from tests.support.predict_tasks import KINDS, Returns, write_table

pytestmark = pytest.mark.integration


DIGITS, TASKS = "tests.support.digits_task:Digits", predict_tasks.__name__
TRAIN = {"workers": 2, "quorum": "full", "epochs": 2, "batch_size": 50, "optimizer": {"name": "adam", "lr": 0.03}}
FAULTS = Faults(crash=0.1, back_s=1.5, lost=0.05, lost_after_s=4.0, duplicate=0.2, slow=0.1)


def make_spec(state, task=DIGITS, **sections):
    return check({"task": task, "state": str(state), "tracking": {"enabled": False}, **sections})


def predict_spec(state, task=DIGITS, **section):
    return make_spec(state, task, predict={"workers": 3, "start": "run:trained", **section})


def read_predictions(outcome):
    assert (outcome.outcome, outcome.reason) == ("done", "")
    return pq.read_table(RunFolder(outcome.folder).predictions)


def list_refused_keys(make):
    with pytest.raises(SpecInvalid) as refused:
        make()
    return [problem.keys for problem in refused.value.problems]


@pytest.fixture(scope="module")
def state(tmp_path_factory):
    folder = tmp_path_factory.mktemp("runs")
    start(digits_spec(folder, model={"width": 16}), open_pool=open_inline_pool, name="trained")
    return folder


@pytest.fixture
def tables(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("HOME", str(tmp_path))
    write_table("own.csv", 200)
    start(make_spec(tmp_path, f"{TASKS}:Table", train=TRAIN), open_pool=open_inline_pool, name="trained")
    return tmp_path


def test_each_sample_has_one_row_in_order_under_faults(state):
    outcome = start(predict_spec(state, split="train", part_size=70), open_pool=make_virtual_opener(FAULTS))
    table, (images, labels) = read_predictions(outcome).to_pydict(), Digits().data(Split.TRAIN).tensors
    logits = ripieno.load("trained", state=state)(images).detach()
    assert outcome.faults.retried
    assert list(table) == ["index", "prediction", "confidence", "probabilities", "target", "loss"]
    assert (table["index"], table["target"]) == (list(range(len(labels))), labels.tolist())
    assert table["prediction"] == logits.argmax(1).tolist()
    torch.testing.assert_close(torch.tensor(table["probabilities"]), logits.softmax(1))
    losses = torch.nn.functional.cross_entropy(logits, labels, reduction="none")
    torch.testing.assert_close(torch.tensor(table["loss"]), losses)
    assert replay(outcome.folder).same


def test_finished_parts_leave_memory_and_are_not_computed_again(state):
    spec, counts, parts = predict_spec(state, split="train", part_size=20), [], []

    class Watcher(StopAfter):
        def observe(self, batch, actions):
            super().observe(batch, actions)
            counts.append(len([*get_shared_memory_path(state / "cut").glob("*.rows*")]))
            parts.extend(one.work.params["start"] for one in actions.completed if one.work.kind == "predict_rows")

    stop = Watcher(12)
    assert start(spec, open_pool=open_inline_pool, name="cut", stop=stop, observers=[stop]).outcome == "interrupted"
    assert 0 < len(parts) < 60
    table = read_predictions(resume(state / "cut", open_pool=open_inline_pool, observers=[Watcher(0)]))
    assert sorted(parts) == list(range(0, 1200, 20))
    assert 0 < max(counts) <= 9
    assert table == read_predictions(start(spec, open_pool=open_inline_pool))
    RunFolder(state / "cut").predictions.write_bytes(b"damaged")
    assert read_predictions(resume(state / "cut", open_pool=open_inline_pool)) == table


@pytest.mark.parametrize("label", ["", "kind", "other"])
def test_new_files_are_read_like_the_training_table(tables, label):
    points = torch.cat([write_table(f"new-{number}.csv", 30, label=label, seed=number) for number in (1, 2)])
    spec = predict_spec(tables, f"{TASKS}:Table", files="new-*.csv", part_size=25)
    table = read_predictions(start(spec, open_pool=open_inline_pool)).to_pydict()
    expected = ripieno.load("trained", state=tables)(2 * points).softmax(1).detach()
    torch.testing.assert_close(torch.tensor(table["probabilities"]), expected)
    assert table["prediction"] == [KINDS[index] for index in expected.argmax(1)]
    assert table["id"] == [f"id-{number}" for number in range(30)] * 2
    truth = [KINDS[bool(total > 0)] for total in points.sum(1)]
    assert (table.get("target"), table.get("other")) == tuple(
        truth if label == column else None for column in ("kind", "other")
    )


def test_a_resume_with_changed_files_fails_until_they_are_restored(tables):
    write_table("new.csv", 100)
    spec, stop = predict_spec(tables, f"{TASKS}:Table", files="new.csv", part_size=5, keep="a"), StopAfter(5)
    cut = start(spec, open_pool=open_inline_pool, stop=stop, observers=[stop])
    write_table("new.csv", 100, seed=1)
    refused = resume(cut.folder, open_pool=open_inline_pool)
    assert (refused.outcome, refused.reason) == ("failed", Mentions("different data"))
    points = write_table("new.csv", 100)
    assert read_predictions(resume(cut.folder, open_pool=open_inline_pool))["a"].to_pylist() == points[:, 0].tolist()
    assert replay(cut.folder).same
    write_table("new.csv", 100, seed=1)
    assert replay(cut.folder).differing


def test_unusable_files_are_refused_before_the_run(tables):
    (tables / "narrow.csv").write_text("id,a\nx,1\n")
    (tables / "holes.csv").write_text("id,a,b\nx,1,\ny,1,2\n")
    for section in ({"files": "absent.csv"}, {"files": "narrow.csv"}, {"files": "holes.csv"}, {"keep": "nothing"}):
        keys = list_refused_keys(lambda: predict_spec(tables, f"{TASKS}:Table", **{"files": "own.csv", **section}))  # noqa: B023
        assert keys == [("predict", "files")]


@pytest.mark.parametrize(
    ("section", "key"),
    [
        ({"start": None}, "start"),
        ({"start": "run:absent"}, "start"),
        ({"model": {"width": 8}}, "start"),
        ({"files": "new.csv"}, "files"),
        ({"keep": ["id"]}, "keep"),
        ({"registered_as": "name"}, "registered_as"),
    ],
)
def test_a_bad_section_is_refused(state, section, key):
    assert list_refused_keys(lambda: predict_spec(state, **section)) == [("predict", key)]


@pytest.mark.parametrize(
    "columns", [lambda x: x, lambda x: {"a": x.sum()}, lambda x: {"a": x[1:]}, lambda x: {"index": x}, lambda x: {}]
)
def test_columns_without_one_value_per_sample_are_refused(state, monkeypatch, columns):
    monkeypatch.setattr(Returns, "columns", columns)
    assert list_refused_keys(lambda: predict_spec(state, f"{TASKS}:Returns")) == [("predict", "split")]


def test_columns_may_be_text_nested_ragged_or_null_in_some_parts(state, monkeypatch):
    def columns(images):
        size = len(images)
        boxes = [{"box": torch.ones(number % 3, 2)} for number in range(size)]
        return {
            "late": [None if size == 100 else "x"] * size,
            "boxes": boxes,
            "wide": torch.ones(size, size).bfloat16(),
        }

    monkeypatch.setattr(Returns, "columns", columns)
    samples = len(Digits().data(Split.TEST))
    table = read_predictions(start(predict_spec(state, f"{TASKS}:Returns", part_size=100), open_pool=open_inline_pool))
    assert table["late"].to_pylist() == [None] * (samples - samples % 100) + ["x"] * (samples % 100)
    assert table["boxes"][2].as_py() == {"box": [[1.0, 1.0]] * 2}
    assert table["wide"][-1].as_py() == [1.0] * (samples % 100)


@pytest.mark.standin(cpu_rng=True)
def test_a_device_predicts_what_the_cpu_does():
    cpu = Context(Digits(), 0)
    model, params = cpu.new_model({}), {"model": {}, "split": "test", "count": 40}
    given, found = {"given": model.layout.to_untied_state(model.weights())}, []
    for context in (cpu, Context(Digits(), 0, standin.get_device())):
        weights = run_kind("load_predictor", given, params, context)[0]
        found.append(decode_table(run_kind("predict_rows", weights, params, context)[0]["rows"]).to_pydict())
    torch.testing.assert_close(*found, rtol=1e-4, atol=1e-5)


def test_a_prediction_can_be_debugged(state):
    spec = predict_spec(state)
    assert check_for_debugging(spec) == spec


def run_stage(spec, run, parent):
    return start(spec, open_pool=open_inline_pool, name=run, parent=parent)


def test_a_stage_reads_the_previous_table_and_model_from_its_own_copies(tmp_path):
    student = {"task": f"{TASKS}:Student", "previous": "input", "train": {**TRAIN, "model": {"width": 8}}}
    then = [{"predict": {"workers": 2, "split": "train"}}, student, {"predict": {"workers": 1}}]
    chain = run_chain(make_spec(tmp_path, train=TRAIN, then=then), do=run_stage, name="c")
    assert (chain.outcome, chain.reason) == ("done", "")
    assert chain.metrics["test_accuracy"] > 0.6
    assert replay_all(chain.folder).same
    train = student["train"]
    spec, stop = make_spec(tmp_path, student["task"], previous="run:c.2-predict", train=train), StopAfter(9)
    cut = start(spec, open_pool=open_inline_pool, stop=stop, observers=[stop])
    RunFolder(tmp_path / "c.2-predict").predictions.write_bytes(b"changed")
    assert list_refused_keys(lambda: check(spec)) == [("previous",)]
    for stage in ("c.1-train", "c.2-predict"):
        shutil.rmtree(tmp_path / stage)
    assert cut.outcome == "interrupted"
    assert resume(cut.folder, open_pool=open_inline_pool).weights_sha256 == chain.weights_sha256
    assert replay(cut.folder).same


def test_a_compressed_model_predicts_what_was_reported(tmp_path):
    then = [{"compress": {"workers": 1, "max_loss": 0.05}}, {"predict": {"workers": 1}}]
    chain = run_chain(make_spec(tmp_path, train=TRAIN, then=then), do=run_stage, name="c")
    assert (chain.outcome, chain.reason) == ("done", "")
    table = pq.read_table(RunFolder(tmp_path / "c.3-predict").predictions).to_pandas()
    assert (table.prediction == table.target).mean() == pytest.approx(chain.metrics["test_accuracy"])
    compressed = read_run(tmp_path / "c.2-compress").files.model
    assert chain.model_file == compressed
    assert chain.weights_sha256 == replay(compressed.parent).weights_sha256 == replay_all(chain.folder).weights_sha256
    assert ripieno.load("c", state=tmp_path)(Digits().data(Split.TEST).tensors[0]).argmax(1).tolist() == [
        *table.prediction
    ]
    download("c", tmp_path, tmp_path / "out")
    assert (tmp_path / "out/model.safetensors").read_bytes() == compressed.read_bytes()
    assert (tmp_path / "out/results/predictions.parquet").exists()


@pytest.mark.parametrize("size", [2, 3])
@pytest.mark.parametrize("make_batch", [lambda x: (x, None), lambda x: [x], lambda x: x])
def test_unlabeled_inputs_are_never_silently_left_untransformed(make_batch, size):
    class Scaled(Digits):
        def metrics(self, model, batch):
            images, labels = batch
            return {"loss": torch.nn.functional.cross_entropy(model(images * 3), labels)}

    class LabelsFirst(Digits):
        def metrics(self, model, batch):
            return Scaled.metrics(self, model, (batch[0], batch[1].long()))

    model, images = Digits().model(), Digits().data(Split.TEST).tensors[0][:size]
    batch = make_batch(images)
    torch.testing.assert_close(Scaled().predict(model, batch)["probabilities"], model(images * 3).softmax(1))
    with pytest.raises(CallUnknown, match=r"Task\.predict"):
        LabelsFirst().predict(model, batch)
    torch.testing.assert_close(Digits().predict(model, batch)["probabilities"], model(images).softmax(1))


QUICK = {**TRAIN, "epochs": 0.1}


def count_previous_rows(state, run):
    files = map_previous_files(make_spec(state, train=QUICK, previous=f"run:{run}"))
    return len(open_previous(files, torch.device("cpu")).table)


@pytest.fixture
def predicted(tmp_path):
    """A state folder whose last run has a table of the 397 test samples."""
    start(make_spec(tmp_path, train=QUICK), open_pool=open_inline_pool, name="trained")
    start(predict_spec(tmp_path), open_pool=open_inline_pool, name="z-predicted")
    return tmp_path


@pytest.mark.parametrize("previous", [None, "run:last"])
def test_previous_and_run_last_resolve_per_stage_of_a_chain(predicted, previous):
    then = [{"predict": {"workers": 1, "split": "validation"}}, {"train": {**QUICK, "start": "run:last"}}]
    then += [{"train": QUICK, "previous": "input"}]
    spec = make_spec(predicted, train={**QUICK, "start": "run:last"}, previous=previous, then=then)
    assert run_chain(spec, do=run_stage, name="c").outcome == "done"
    first, third = (read_run(predicted / run).spec for run in ("c.1-train", "c.3-train"))
    assert (first.train.start, third.train.start) == ("run:z-predicted", "run:c.2-predict")
    assert [count_previous_rows(predicted, run) for run in ("c.3-train", "c.4-train")] == [200, 200]
    assert previous is None or count_previous_rows(predicted, "c.1-train") == 397
    assert find_existing_run(spec, "c") == predicted / "c"


def test_a_run_keeps_its_own_copy_of_the_previous_runs_table(predicted):
    spec = make_spec(predicted, train=QUICK, previous="run:z-pre")
    folder = start(spec, open_pool=open_inline_pool, name="second").folder
    assert find_existing_run(spec, "second") == folder
    with pytest.raises(SpecMismatch, match="previous"):
        find_existing_run(spec.model_copy(update={"previous": "run:trained"}), "second")
    with pytest.raises(CannotSimulate, match="previous"):
        simulate_quorums(spec, Assumptions(latency="pareto:1.5"))
    shutil.rmtree(predicted / "z-predicted")
    assert count_previous_rows(predicted, "second") == 397
    shutil.rmtree(RunFolder(folder).kept)
    assert list_refused_keys(lambda: count_previous_rows(predicted, "second")) == [("previous",)]


def test_lineage_and_the_leakage_check_see_the_data_that_previous_selects(predicted):
    spec = make_spec(predicted, f"{TASKS}:Selective", train=QUICK, previous="run:z-predicted")
    (found,) = check_splits(spec)
    assert found.fallback["unscored"] == {spec.task: ["test", "validation"]}
    folder = start(spec, open_pool=open_inline_pool).folder
    shutil.rmtree(predicted / "z-predicted")
    (used,) = describe_datasets(read_run(folder).started, folder, FinalRecord("done", splits=("test",)), WatchedFiles())
    assert used.profile.num_rows == 1200

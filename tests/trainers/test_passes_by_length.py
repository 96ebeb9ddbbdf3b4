"""Passes by length in every verb. The oracles are plain loops, and the same Task without sample costs."""

import pyarrow.parquet as pq
import pytest
import torch
from safetensors.torch import load_file
from torch.nn.functional import cross_entropy

from ripieno import Split, Task
from ripieno.orchestrator.runs.lifecycle.run_lifecycle import start
from ripieno.orchestrator.runs.preflight import check
from ripieno.orchestrator.spec import SpecInvalid
from ripieno.trainers import Context, load_task, run_kind
from ripieno.trainers.errors import RebatchRefused
from ripieno.trainers.model_execution_options import ComputeOptions, LoaderOptions, RebatchOptions
from ripieno.trainers.models.flat_parameters import unflatten
from ripieno.trainers.operations.batch_inference import PredictRowsParams, _Source
from tests.support.digits_runs import open_inline_pool
from tests.support.pooled_text_tasks import PASSES
from tests.train.test_collective_processes import require_replay

pytestmark = pytest.mark.integration

TASKS = "tests.support.pooled_text_tasks"
SGD = {"name": "sgd", "lr": 0.5}
SEARCH = {"workers": 1, "method": "grid", "trials": 2, "epochs": 2, "batch_size": 16, "confirm": None}
SEARCH |= {"optimizer": SGD, "space": {"optimizer.lr": {"choice": [0.1, 0.5]}}}
FEDERATE = {"workers": 1, "clients": 2, "rounds": 2, "aggregation": "fedavg", "local": {"batch_size": 16}}


@pytest.fixture(autouse=True)
def _use_one_thread():
    threads = torch.get_num_threads()
    torch.set_num_threads(1)
    PASSES.clear()
    yield
    torch.set_num_threads(threads)


def make_context(name, *, is_plain=False, **options):
    task = load_task(f"{TASKS}:{name}", compute=ComputeOptions(**{"rebatch": RebatchOptions(), **options}))
    if is_plain:
        task.__class__ = type(name, (type(task),), {"sample_costs": Task.sample_costs})
    return Context(task, seed=3)


def run_trial(context, inputs=(), kind="trial", **params):
    params = {"number": 0, "start": 0, "end": 1, "optimizer": SGD, "validation": 0, "batch_size": 16} | params
    return run_kind(kind, dict(inputs), {"model": {}} | params, context.for_model(params.get("model", {})))


def measure_padding(is_training):
    """Return the computed tokens over the real ones, in the recorded passes."""
    passes = [one for one in PASSES if one[0] == is_training]
    return sum(one[2] for one in passes) / sum(one[3] for one in passes)


def make_spec(state, name="Texts", **sections):
    return {"task": f"{TASKS}:{name}", "state": str(state), "tracking": {"enabled": False}, **sections}


def run_inline(state, name="Texts", **sections):
    spec = check(make_spec(state, name, **sections))
    PASSES.clear()
    outcome = start(spec, open_pool=open_inline_pool)
    assert outcome.outcome == "done", outcome.reason
    return outcome


def test_a_trial_has_the_weights_and_scores_of_a_plain_loop():
    context = make_context("Texts")
    outputs, metrics = run_trial(context, seed=3, end=2)
    assert measure_padding(True) < 1.8 > measure_padding(False)
    task = context.task
    torch.manual_seed(3)
    model, data = task.model(), task.data("train")
    optimizer = torch.optim.SGD(model.parameters(), lr=0.5)
    for block in torch.cat([context.order(0), context.order(1)]).split(16):
        ids, labels = task.collate([data[index] for index in block])
        optimizer.zero_grad()
        cross_entropy(model(ids), labels).backward()
        optimizer.step()
    torch.testing.assert_close(unflatten(task.model(), outputs["weights"]).state_dict(), model.state_dict())
    ids, labels = task.collate(task.data("validation"))
    assert metrics["validation_loss"] == pytest.approx(cross_entropy(model(ids), labels).item(), rel=1e-5)
    assert metrics["validation_accuracy"] == pytest.approx(model(ids).argmax(1).eq(labels).double().mean().item())


@pytest.mark.parametrize(
    ("name", "params", "cuts_training", "cuts_evaluation"),
    [
        ("Texts", {"micro_batch_size": 8}, True, True),
        ("Texts", {"folds": 2}, True, True),
        ("Texts", {"model": {"width": 8}}, False, False),
        ("Short", {}, False, None),
        ("Cropped", {"model": {"task_args.longest": 500}}, True, True),
        ("TrainingCostsOnly", {}, True, False),
        ("Texts", {"model": {"norm": True}}, False, True),
        ("Texts", {"model": {"pooling": "unmasked"}}, False, False),
        ("Texts", {"model": {"pooling": "counting"}}, False, True),
        ("Texts", {"model": {"pooling": "position"}}, True, True),
        ("LeftPadded", {"model": {"pooling": "position"}}, False, False),
        ("LeftPadded", {}, True, True),
        ("OwnLoss", {}, True, True),
        ("LongIgnored", {}, None, None),
        ("ClassWeights", {}, False, False),
        ("Hardest", {}, False, False),
        ("Contrastive", {}, False, False),
        ("Hooked", {}, False, True),
        ("Ranked", {}, True, True),
        ("FilteredRows", {}, True, None),
        ("Precision", {}, True, False),
    ],
    ids=str,
)
def test_only_what_stays_the_same_and_gains_is_cut(name, params, cuts_training, cuts_evaluation):
    context = make_context(name)
    outputs, metrics = run_trial(context, **params)
    PASSES.clear()
    again = run_trial(context, **params)
    torch.testing.assert_close(again, (outputs, metrics), rtol=0, atol=0)  # the comparison has left no trace
    cut = measure_padding(True), measure_padding(False)
    PASSES.clear()
    plain_outputs, plain_metrics = run_trial(make_context(name, is_plain=True), **params)
    torch.testing.assert_close(outputs, plain_outputs, **{} if cuts_training is not False else {"rtol": 0, "atol": 0})
    assert metrics == pytest.approx(plain_metrics, rel=1e-5, abs=1e-6)
    for is_cut, own, is_training in zip((cuts_training, cuts_evaluation), cut, (True, False), strict=True):
        assert is_cut is None or is_cut == (own < 0.7 * measure_padding(is_training))


def test_a_trial_does_not_depend_on_the_process_or_its_segments():
    model = {"dropout": 0.3}
    loading = make_context("Texts", loader=LoaderOptions(num_workers=1))
    whole, _ = run_trial(loading, model=model, end=2)
    loading.close_loaders()
    used = make_context("Texts")
    run_trial(used, model={"pooling": "unmasked"})
    run_trial(used, model=model, number=5, optimizer={"name": "sgd", "lr": 1e30})
    first, _ = run_trial(used, model=model)
    second, _ = run_trial(make_context("Texts"), first, model=model, start=1, end=2)
    torch.testing.assert_close(second, whole, rtol=0, atol=0)


def test_later_trials_run_no_comparison():
    context = make_context("Texts")
    run_trial(context)
    run_trial(context, model={"width": 300})
    PASSES.clear()
    run_trial(context, number=1, optimizer={"name": "adam", "lr": 0.1})
    assert sum(rows for _, rows, *_ in PASSES) == 64 + 300
    assert max(rows for is_training, rows, *_ in PASSES if not is_training) <= context.evaluation_batch


@pytest.mark.parametrize(
    ("name", "pooling", "is_cut"),
    [
        ("Texts", "masked", True),
        ("Texts", "unmasked", False),
        ("ClassesOnly", "masked", True),
        ("ClassesOnly", "unmasked", False),
        ("PaddedColumn", "masked", False),
        ("Sorted", "masked", False),
    ],
)
def test_predictions_keep_their_values_and_order(name, pooling, is_cut):
    model, found = {"pooling": pooling}, []
    weights = run_trial(make_context(name), model=model)[0]["weights"]
    params = {"model": model, "split": "validation", "start": 7, "count": 290}
    for is_plain in (False, True):
        context = make_context(name, is_plain=is_plain, predicts=True)
        PASSES.clear()
        outputs, _ = run_kind("predict", {"weights": weights}, params, context)
        request = PredictRowsParams(**params | {"split": Split.VALIDATION})
        PASSES.clear()
        found.append((outputs, _Source(request, context).predict(request, context).to_pydict(), measure_padding(False)))
    (outputs, rows, padding), (plain_outputs, plain_rows, plain_padding) = found
    torch.testing.assert_close(outputs, plain_outputs)
    torch.testing.assert_close(rows, plain_rows, rtol=1e-5, atol=1e-6)
    assert is_cut == (padding < plain_padding / 2)


@pytest.mark.parametrize(
    ("name", "section", "is_cut"),
    [
        ("Texts", {"search": SEARCH}, True),
        ("Texts", {"federate": FEDERATE}, True),
        pytest.param("ByClient", {"federate": FEDERATE}, False, marks=pytest.mark.soak),
        pytest.param("Texts", {"search": SEARCH | {"rebatch": False}}, False, marks=pytest.mark.soak),
        ("Texts", {"train": {"workers": 1, "epochs": 1, "batch_size": 16}}, False),
    ],
)
def test_a_run_gives_the_plain_model_and_replays(tmp_path, monkeypatch, name, section, is_cut):
    outcome = run_inline(tmp_path, name, **section)
    assert is_cut == (measure_padding(True) < 2)
    require_replay(outcome)
    monkeypatch.setattr(f"{TASKS}.Texts.sample_costs", Task.sample_costs)
    plain = run_inline(tmp_path, name, **section)
    torch.testing.assert_close(load_file(outcome.model_file), load_file(plain.model_file))
    assert is_cut == (outcome.weights_sha256 != plain.weights_sha256)


@pytest.mark.soak
@pytest.mark.parametrize("options", [{}, {"aggregation": "fedavg", "together": 2}], ids=["proxy", "together"])
def test_the_default_rule_and_grouped_clients_give_the_plain_model(tmp_path, monkeypatch, options):
    federate = {"workers": 1, "clients": 2, "rounds": 1, "local": {"batch_size": 16}, **options}
    monkeypatch.setattr(f"{TASKS}.Texts.longest", 200)
    outcome = run_inline(tmp_path, federate=federate)
    monkeypatch.setattr(f"{TASKS}.Texts.sample_costs", Task.sample_costs)
    plain = run_inline(tmp_path, federate=federate)
    torch.testing.assert_close(load_file(outcome.model_file), load_file(plain.model_file))


def test_predict_writes_the_rows_of_a_plain_loop(tmp_path):
    trained = run_inline(tmp_path, train={"workers": 1, "epochs": 1})
    run_inline(tmp_path / "rows", predict={"workers": 1, "start": str(trained.model_file), "split": "validation"})
    assert measure_padding(False) < 2
    task = load_task(f"{TASKS}:Texts")
    model = task.model()
    model.load_state_dict(load_file(trained.model_file))
    rows = pq.read_table(next((tmp_path / "rows").rglob("predictions.parquet"))).to_pydict()
    expected = model(task.collate(task.data("validation"))[0]).softmax(1)
    torch.testing.assert_close(torch.tensor(rows["probabilities"]), expected)


def test_an_explicit_rebatch_also_cuts_a_tiny_model_and_its_evaluation(tmp_path):
    run_inline(tmp_path, train={"workers": 1, "epochs": 1, "batch_size": 16, "rebatch": True, "model": {"width": 2}})
    assert measure_padding(True) < 1.5 > measure_padding(False)
    check(make_spec(tmp_path, search=SEARCH | {"rebatch": True, "model": {"width": 2}}))
    check(make_spec(tmp_path, federate=FEDERATE | {"local": {"rebatch": True}}))


REBATCHED = FEDERATE | {"local": {"rebatch": True}}
PRIVACY = {"clip_norm": 1.0, "noise_multiplier": 1.0}


@pytest.mark.parametrize(
    ("name", "section", "cause"),
    [
        ("Costless", {"search": SEARCH | {"rebatch": True}}, "sample_costs"),
        ("Contrastive", {"federate": REBATCHED}, "negatives"),
        (
            "Texts",
            {"search": SEARCH | {"rebatch": True, "space": {"model.norm": {"choice": [False, True]}}}},
            "BatchNorm",
        ),
        ("Texts", {"search": SEARCH | {"space": {"rebatch": {"choice": [False, True]}}}}, "same in all trials"),
        ("Texts", {"search": SEARCH | {"rebatch": True, "method": "autohas"}}, "autohas"),
        ("Texts", {"federate": REBATCHED | {"together": 2}}, "together"),
        ("Texts", {"federate": FEDERATE | {"local": {"rebatch": True, "privacy": PRIVACY}}}, "privacy"),
    ],
)
def test_an_explicit_rebatch_that_cannot_apply_is_refused(tmp_path, name, section, cause):
    with pytest.raises(SpecInvalid, match=rf"rebatch.*{cause}"):
        check(make_spec(tmp_path, name, **section))


@pytest.mark.parametrize(
    ("section", "is_cut"),
    [({"train": {"workers": 1}}, False), ({"search": SEARCH}, True), ({"search": SEARCH | {"rebatch": False}}, False)],
)
def test_the_cells_of_a_table_are_cut_like_their_verb(tmp_path, section, is_cut):
    spec = check(make_spec(tmp_path, **section, seed=[0, 1], compare={"workers": 1}))
    assert spec.is_comparison
    assert is_cut == (spec.compute.rebatch is not None)


def test_a_worker_refuses_a_model_that_the_dry_run_has_not_seen():
    context = make_context("Texts", rebatch=RebatchOptions(required_by="search.rebatch"))
    with pytest.raises(RebatchRefused, match="padding"):
        run_trial(context, model={"pooling": "unmasked"})

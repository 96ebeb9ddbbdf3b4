"""A delivered model predicts what its run scored, in the units of its data. The oracle is the bare module."""

import pickle
import runpy
from pathlib import Path

import mlflow.pyfunc
import numpy as np
import pandas as pd
import pytest
import torch
from mlflow import MlflowException
from mlflow.entities import LoggedModel
from msgspec.structs import replace
from torch import nn
from torch.nn.functional import cross_entropy, l1_loss, mse_loss, poisson_nll_loss, softplus
from torch.utils.data import Subset

import ripieno
from ripieno.data import ArrowData
from ripieno.orchestrator.federate.sites.site_errors import Refusal
from ripieno.orchestrator.federate.sites.site_task import require_server_interface
from ripieno.orchestrator.runs.lifecycle.run_lifecycle import resume, start
from ripieno.orchestrator.runs.preflight import check
from ripieno.orchestrator.runs.replay.model_export import NotExported, export
from ripieno.orchestrator.spec import Spec, SpecInvalid
from ripieno.orchestrator.tracking.pytorch_flavor import export_traced
from ripieno.trainers import Context
from ripieno.trainers.standalone_predictor import restore_targets
from ripieno.trainers.tasks.example_model_inputs import Call
from ripieno.trainers.training import task_interface
from ripieno.trainers.training.task_interface import describe_interface, describe_targets
from tests.support.digits_runs import open_inline_pool
from tests.support.digits_task import Digits
from tests.support.model_routes import LOOP, TRAIN, load_logged, predict, run, write_logged

pytestmark = pytest.mark.integration

AREAS = np.arange(40, 200)
ROWS = pd.DataFrame({"area": AREAS, "price": 2000 * AREAS + 7 * AREAS**2, "rooms": AREAS // 40})
INPUTS = (torch.tensor(AREAS, dtype=torch.float32)[:, None] - 100) / 35
SHORT = TRAIN | {"epochs": 1, "batch_size": 32}
FEDERATE = {"workers": 1, "clients": 2, "rounds": 1, "partition": "iid", "aggregation": "fedavg"}
FEDERATE["local"] = LOOP | {"epochs": 1}
SEARCH = SHORT | {"trials": 2, "keep": 2, "method": "grid", "space": {"optimizer.lr": {"choice": [0.01, 0.02]}}}
PRICES, LEVELS, DRIFTING = (f"{__name__}:{name}" for name in ("Prices", "Levels", "Drifting"))


class Prices(ripieno.Task):
    column, width, inverse = ("price",), 1, None
    convert, compare = staticmethod(lambda y: (y.log() - 12) / 2), staticmethod(mse_loss)

    def model(self):
        return nn.Linear(1, self.width)

    def data(self, split):
        def transform(x, y):
            return (x - 100) / 35, self.convert(y)

        table = ArrowData("rows.csv", [["area"], self.column], transform, "cache", inverse_transform=self.inverse)
        return Subset(table, range(list(ripieno.Split).index(split), len(table), 3))

    def loss(self, model, batch):
        return self.compare(model(batch[0]), batch[1])


class Levels(Prices):
    quantiles, width, loss = (0.25, 0.5, 0.75), 3, ripieno.Task.loss
    column = "price"  # integers, which are no classes


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("HOME", str(tmp_path))
    ROWS.to_csv("rows.csv", index=False)
    ROWS[["area"]].to_csv("new.csv", index=False)


@pytest.fixture
def change(monkeypatch):
    def apply(**attributes):
        for name, value in attributes.items():
            monkeypatch.setattr(Prices, name, staticmethod(value) if callable(value) else value)

    return apply


def keep(y):
    return y


def compute_bare(outcome):
    return ripieno.load(outcome.run)(INPUTS).detach().double().squeeze(1)


def describe():
    task = Prices()
    return describe_targets(Context(task, 0), task.model())


@pytest.mark.parametrize(
    ("attributes", "inverse"),
    [
        ({"convert": lambda y: (3e5 - y) / 1e5}, lambda z: 3e5 - 1e5 * z),
        ({"convert": lambda y: y / 1e6}, lambda z: 1e6 * z),
        ({"convert": lambda y: torch.from_numpy(np.log10(y.numpy()))}, lambda z: 10**z),
        ({"convert": torch.log1p, "column": ("rooms",)}, torch.expm1),
        ({"convert": lambda y: y.sqrt() / 100, "compare": l1_loss}, lambda z: (100 * z) ** 2),
        ({"convert": keep, "compare": lambda z, y: l1_loss(z, y.log())}, torch.exp),
        ({"convert": keep, "compare": lambda z, y: mse_loss(z * 1e5 + 3e5, y)}, lambda z: z * 1e5 + 3e5),
        ({"convert": lambda y: y ** (1 / 3), "inverse": lambda z: z**3}, lambda z: z**3),
        (
            {
                "convert": lambda y: torch.stack([y[:, 0].log(), y[:, 1] / 4], 1),
                "column": ("price", "rooms"),
                "width": 2,
            },
            lambda z: torch.stack([z[:, 0].exp(), 4 * z[:, 1]], 1),
        ),
    ],
)
def test_the_inverse_is_found_wherever_the_units_change(change, attributes, inverse):
    change(**attributes)
    outputs = torch.linspace(0.5, 4, 6, dtype=torch.float64).view(-1, Prices.width)
    steps, problem = describe()
    assert not problem
    torch.testing.assert_close(
        restore_targets(steps, outputs), inverse(outputs), rtol=1e-3, atol=30 * ("column" not in attributes)
    )


@pytest.mark.parametrize(
    "attributes",
    [
        {"convert": keep},
        {"convert": keep, "compare": lambda z, y: mse_loss(z.clamp_min(0).log1p(), y.log1p())},
        {"convert": keep, "compare": lambda z, y: softplus((z.T - z) * (y - y.T).sign()).mean()},
        {"convert": lambda y: (y > 3e5).float()},
        {"convert": lambda y: y / 1e6, "compare": nn.functional.binary_cross_entropy_with_logits},
        {"compare": lambda z, y: z.square().mean()},
    ],
    ids=["plain", "logarithmic error", "ranking", "labels", "logits", "unused targets"],
)
def test_outputs_that_are_in_no_other_units_stay(change, attributes):
    change(**attributes)
    assert describe() == ([], "")


@pytest.mark.parametrize(
    "attributes",
    [
        {"convert": lambda y: y ** (1 / 3)},
        {"convert": lambda y: y.clamp(max=6.7e5) / 1e5},
        {"convert": keep, "compare": lambda z, y: mse_loss(z, y ** (1 / 3))},
        {"width": 2, "compare": lambda z, y: nn.functional.gaussian_nll_loss(z[:, :1], y, z[:, 1:].exp())},
        {"inverse": lambda z: np.exp(z.numpy())},
        {"convert": keep, "compare": poisson_nll_loss, "column": ("rooms",)},
        {"convert": keep, "compare": lambda z, y: mse_loss(z, y) + z.square().mean() / 2},
    ],
    ids=["cube root", "clamp", "in the loss", "mean and variance", "declared with NumPy", "Poisson", "penalty"],
)
def test_an_inverse_that_is_not_proved_is_asked_for(change, attributes):
    change(**attributes)
    steps, problem = describe()
    assert (steps, "inverse_transform" in problem) == ([], True)


@pytest.mark.parametrize(
    ("task", "sections"),
    [
        (PRICES, {"federate": FEDERATE}),
        (PRICES, {"search": SEARCH, "then": [{"merge": {"workers": 1, "method": "distill"}}]}),
        (PRICES, {"train": SHORT, "then": [{"compress": {"workers": 1, "method": "half", "max_loss": 1}}]}),
        (LEVELS, {"search": SEARCH, "then": [{"merge": {"workers": 1, "method": {"ensemble": {"weights": "equal"}}}}]}),
    ],
    ids=["federate", "distill", "compress", "intervals"],
)
def test_every_route_gives_the_targets_own_units(task, sections):
    trained = run(task, **sections)
    expected, served = (2 * compute_bare(trained) + 12).exp(), load_logged(trained)
    export(trained.run, Path("runs"), Path("exported"))
    tables = [predict(task, trained, files="new.csv"), served.predict(ROWS)]
    tables.append(runpy.run_path("exported/ripieno_predictor.py")["Predictor"]().predict(ROWS))
    for found in (*(table.prediction.tolist() for table in tables), served.predict(AREAS[:, None]).squeeze()):
        np.testing.assert_allclose(found, expected, rtol=1e-4)
    assert list(predict(task, trained).target) == list(ROWS.price[2::3])


def test_a_loss_that_bypasses_the_models_call_is_followed_or_asked_about(change, monkeypatch):
    monkeypatch.setattr(Prices, "loss", lambda self, model, batch: mse_loss(batch[0] @ model.weight, batch[1]))
    assert "inverse_transform" in describe()[1]
    change(convert=keep)
    assert describe() == ([], "")
    monkeypatch.setattr(Prices, "loss", lambda self, model, batch: mse_loss(model.forward(batch[0]), batch[1] / 1e5))
    assert restore_targets(describe()[0], torch.ones(1, 1)).item() == pytest.approx(1e5, rel=1e-3)


@pytest.mark.parametrize("encoding", ["cp1250", "utf-16"])
def test_a_table_is_trained_and_predicted_in_its_declared_encoding(monkeypatch, encoding):
    def read(self, split):
        table = ArrowData("areas.csv", [["área"], "size"], None, "cache", classes=names, encoding=encoding)
        return Subset(pickle.loads(pickle.dumps(table)), range(list(ripieno.Split).index(split), len(table), 3))

    names = ["malý", "větší"]
    rows = pd.DataFrame({"área": INPUTS[:, 0], "size": [names[int(area > 100)] for area in AREAS]})
    rows.to_csv("areas.csv", index=False, encoding=encoding)
    for name, value in {"data": read, "width": 2, "loss": ripieno.Task.loss}.items():
        monkeypatch.setattr(Prices, name, value)
    trained = run(PRICES, train=SHORT)
    assert list(predict(PRICES, trained, files="areas.csv", encoding=encoding).target) == list(rows["size"])
    with pytest.raises(SpecInvalid, match="encoding"):
        predict(PRICES, trained, files="areas.csv")


def test_labels_that_were_renumbered_are_predicted_as_written(change, monkeypatch):
    change(column="rooms", width=4, convert=lambda y: y - 1)
    monkeypatch.setattr(Prices, "loss", ripieno.Task.loss)
    trained = run(PRICES, train=SHORT)
    expected, found = (compute_bare(trained).argmax(1) + 1).tolist(), predict(PRICES, trained, files="rows.csv")
    assert list(found.prediction) == list(load_logged(trained).predict(ROWS).prediction) == expected
    assert list(found.target) == list(ROWS.rooms)


def test_renumbered_labels_of_a_model_that_returns_a_mapping(change, monkeypatch):
    class Named(nn.Linear):
        def forward(self, x):
            return {"logits": super().forward(x)}

    change(column="rooms", convert=lambda y: y - 1, compare=lambda z, y: cross_entropy(z["logits"], y))
    monkeypatch.setattr(Prices, "model", lambda self: Named(1, 4))
    found = predict(PRICES, run(PRICES, train=SHORT), files="new.csv")
    assert list(found.prediction) == [row.argmax() + 1 for row in found.logits]


def test_an_unknown_inverse_is_refused_until_it_is_declared(change):
    change(convert=lambda y: y ** (1 / 3) / 50)
    with pytest.raises(SpecInvalid, match="inverse_transform"):
        run(PRICES, search=SEARCH | {"registered_as": "prices"}, tracking={})
    trained = run(PRICES, train=SHORT)
    with pytest.raises(SpecInvalid, match="inverse_transform"):
        predict(PRICES, trained, files="new.csv")
    with pytest.raises(NotExported, match="inverse_transform"):
        export(trained.run, Path("runs"), Path("exported"))
    with pytest.raises(MlflowException, match="inverse_transform"):
        load_logged(trained).predict(ROWS)
    change(inverse=lambda z: (50 * z) ** 3)
    found = predict(PRICES, trained, files="new.csv").prediction
    np.testing.assert_allclose(found, (50 * compute_bare(trained)) ** 3, rtol=1e-4)


def test_the_trainings_inverse_outlasts_a_change_and_other_units_do_not_mix(change):
    first, server = run(PRICES, train=SHORT), describe_interface(Context(Prices(), 0), None)
    change(convert=lambda y: y.log() - 11)
    found = predict(PRICES, first, files="new.csv").prediction
    np.testing.assert_allclose(found, (2 * compute_bare(first) + 12).exp(), rtol=1e-4)
    sources = [f"run:{outcome.run}" for outcome in (first, run(PRICES, train=SHORT))]
    with pytest.raises(SpecInvalid, match="targets"):
        run(PRICES, merge={"workers": 1, "sources": sources, "method": "ensemble"})
    (site := Prices())._restore(None, server)
    with pytest.raises(Refusal, match="targets"):
        require_server_interface(Context(site, 0))


def test_a_tasks_own_predict_is_not_converted_twice(monkeypatch):
    def undo(self, model, batch):
        return {"prediction": (2 * ripieno.Task.predict(self, model, batch)["prediction"] + 12).exp()}

    expected = predict(PRICES, trained := run(PRICES, train=SHORT)).prediction
    monkeypatch.setattr(Prices, "predict", undo)
    np.testing.assert_allclose(predict(PRICES, trained).prediction, expected, rtol=1e-4)


def test_another_task_may_not_predict_with_another_transform(monkeypatch):
    trained = run(PRICES, train=SHORT)
    table = ArrowData("rows.csv", [["area"], ["price"]], lambda x, y: (x / 100, y), "cache")
    monkeypatch.setitem(globals(), "Other", type("Other", (Prices,), {"data": lambda self, split: table}))
    with pytest.raises(SpecInvalid, match="transform"):
        predict(f"{__name__}:Other", trained, files="new.csv")


def test_a_transform_of_text_must_give_the_rows_of_the_training(monkeypatch):
    def read(self, split):
        def transform(words, y):
            return torch.tensor([[float(order.index(word))] for word in words]), y

        return ArrowData("words.csv", ["word", ["price"]], transform, "cache")

    order = ["small", "large"]
    pd.DataFrame({"word": order * 20, "price": [1.0, 2.0] * 20}).to_csv("words.csv", index=False)
    monkeypatch.setattr(Prices, "data", read)
    trained = run(PRICES, train=SHORT)
    assert len(predict(PRICES, trained, files="words.csv")) == 40
    order.reverse()
    with pytest.raises(SpecInvalid, match="load_files"):
        predict(PRICES, trained, files="words.csv")


def check_loss(monkeypatch, task, prepare, **sections):
    compare = mse_loss if task is Prices else cross_entropy
    monkeypatch.setattr(task, "loss", lambda self, model, batch: compare(model(prepare(model, batch[0])), batch[1]))
    return check({"task": f"{task.__module__}:{task.__name__}", **sections})


@pytest.mark.parametrize("prepare", [lambda model, x: 3 * x, lambda model, x: x.mul_(3)], ids=["new", "in place"])
def test_a_transform_in_the_loss_is_refused_wherever_it_would_be_skipped(monkeypatch, prepare):
    predicts = {"train": SHORT, "then": [{"predict": {"workers": 1}}]}
    for task, sections in ((Prices, predicts), (Prices, {"federate": FEDERATE | {"registered_as": "prices"}})):
        with pytest.raises(SpecInvalid, match=r"\.loss: transforms"):
            check_loss(monkeypatch, task, prepare, **sections)
    with pytest.raises(SpecInvalid, match="accuracy"):
        check_loss(monkeypatch, Digits, prepare, train=SHORT)
    check_loss(monkeypatch, Prices, prepare, train=SHORT)
    monkeypatch.setattr(Prices, "predict", lambda self, model, batch: {"prediction": model(3 * batch[0])})
    check_loss(monkeypatch, Prices, prepare, **predicts)


@pytest.mark.parametrize(
    "prepare",
    [
        lambda model, x: x + torch.randn_like(x) / 10,
        lambda model, x: x + float(np.random.rand()),
        lambda model, x: 3 * x if model.training else x,
        lambda model, x: x.double().float(),
    ],
)
def test_an_augmentation_in_the_loss_is_accepted(monkeypatch, prepare):
    check_loss(
        monkeypatch, Digits, prepare, train=SHORT | {"registered_as": "digits"}, then=[{"predict": {"workers": 1}}]
    )


class Scaled(nn.Linear):
    """Has a factor that is not in its state_dict."""

    def forward(self, x):
        return super().forward(x) * self.factor


class Drifting(Prices):
    def model(self):
        model = Scaled(1, 1)
        model.factor = 1 + torch.rand(()).item()
        return model


@pytest.mark.parametrize(
    "sections", [{"train": SHORT}, {"federate": FEDERATE}, {"search": SEARCH | {"metric": "loss"}}]
)
def test_a_file_that_does_not_reproduce_the_model_fails_its_run_and_keeps_the_weights(sections):
    spec = Spec.model_validate({"task": DRIFTING, "tracking": {"enabled": False}, **sections})  # without a dry run
    failed = start(spec, open_pool=open_inline_pool)
    for outcome in (failed, resume(failed.folder, open_pool=open_inline_pool)):
        assert (outcome.exit_code, "state_dict" in outcome.reason) == (1, True)
        assert ripieno.load(outcome.run).weight.shape == (1, 1)


def test_a_resume_compares_with_the_model_that_was_scored(monkeypatch):
    def build(self):
        model = Scaled(1, 1)
        model.factor = float(Path("factor").read_text())
        return model

    class Editor(ripieno.Callback):
        def on_evaluation(self, run, metrics):
            Path("factor").write_text("2")

    monkeypatch.setattr(Prices, "model", build)
    Path("factor").write_text("1")
    spec = {"task": PRICES, "tracking": {"enabled": False}, "train": SHORT}
    failed = ripieno.run(spec, debug=True, callbacks=[Editor()])
    assert "state_dict" in failed.reason
    assert "state_dict" in resume(failed.folder, open_pool=open_inline_pool).reason
    Path("factor").write_text("1")
    assert resume(failed.folder, open_pool=open_inline_pool).outcome == "done"


class Positions(nn.Linear):
    def forward(self, x):
        return super().forward(x + torch.arange(4.0, device=x.device))


@pytest.mark.parametrize("dtype", [torch.float32, torch.int64])
def test_a_served_graph_creates_its_tensors_on_the_serving_device(tmp_path, dtype):
    logged = LoggedModel("0", "m-1", "model", tmp_path.as_uri(), 0, 0)
    export_traced(Positions(4, 2), [Call((torch.ones(3, 4, dtype=dtype),), {})], tmp_path / "model", logged)
    served = mlflow.pyfunc.load_model(str(tmp_path / "model"), model_config={"device": "meta"})
    assert served.get_raw_model()(torch.ones(5, 4, dtype=dtype, device="meta")).shape == (5, 2)


@pytest.mark.parametrize("takes_tokens", [False, True])
def test_a_bfloat16_model_is_served_with_float32_arrays(tmp_path, takes_tokens):
    model = (nn.Embedding(9, 2) if takes_tokens else nn.Linear(4, 2)).bfloat16()
    inputs = torch.arange(8).view(2, 4).to(torch.int64 if takes_tokens else torch.bfloat16)
    export_traced(model, [Call((inputs,), {})], tmp_path / "model", LoggedModel("0", "m", "m", tmp_path.as_uri(), 0, 0))
    served = mlflow.pyfunc.load_model(str(tmp_path / "model"))
    found = served.predict((inputs if takes_tokens else inputs.float()).numpy())
    assert torch.equal(torch.from_numpy(found), model(inputs).float())


class Keywords(nn.Linear):
    def forward(self, x, labels=None):
        logits = super().forward(x)
        return {"logits": logits} if labels is None else {"logits": logits, "loss": cross_entropy(logits, labels)}


class Labeled(Digits):
    def model(self):
        return Keywords(64, 10)

    def loss(self, model, batch):
        return model(x=batch[0].flatten(1), labels=batch[1])["loss"]

    def metrics(self, model, batch):
        return {"loss": self.loss(model, batch)}


def test_a_logged_model_needs_no_labels():
    trained, images = run(f"{__name__}:Labeled", train=SHORT), torch.rand(3, 64)
    logged = mlflow.pytorch.load_model(str(write_logged(trained)))
    torch.testing.assert_close(logged(x=images), ripieno.load(trained.run)(images))


def test_a_model_that_does_not_describe_its_targets_gets_the_inverse(monkeypatch):
    """Models up to release 0.6.0 do not."""
    describe = task_interface.ModelDescription

    def describe_earlier(interface, **parts):
        earlier = replace(interface, describes_targets=False, target_inverse=[], target_probe=[])
        return describe(interface=earlier, **parts)

    with monkeypatch.context() as patch:
        patch.setattr(task_interface, "ModelDescription", describe_earlier)
        trained = run(PRICES, train=SHORT)
    np.testing.assert_allclose(
        predict(PRICES, trained, files="new.csv").prediction, (2 * compute_bare(trained) + 12).exp(), rtol=1e-4
    )

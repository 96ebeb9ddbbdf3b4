"""Whole merges of a small real task, from the spec to the model, table, plot and manifest."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pyarrow as pa
import pytest
import torch
from safetensors.torch import load_file
from torch import nn
from torch.nn.functional import mse_loss

from ripieno import load
from ripieno.orchestrator.engine.worker_pools.simulated_pool import Faults
from ripieno.orchestrator.merge.merge_input_validation import ModelsNotMergeable
from ripieno.orchestrator.records.summary.run_outcome_types import Outcome
from ripieno.orchestrator.runs.lifecycle.run_lifecycle import resume, start
from ripieno.orchestrator.runs.preflight import check
from ripieno.orchestrator.runs.replay.weight_verification import replay
from ripieno.orchestrator.runtime.models.model_reference_resolution import SourceMissing, find_models
from ripieno.orchestrator.runtime.workers.worker_launch import OpenPool
from ripieno.orchestrator.spec import Spec, SpecInvalid
from ripieno.trainers import Split, build_model, unflatten
from ripieno.trainers.merging.ensembles.ensemble import Ensemble, Stacked
from ripieno.trainers.merging.io.checkpoint_reader import SafetensorsFile
from ripieno.trainers.weights.flat_parameter_layout import Layout
from ripieno.trainers.weights.model_description import read_model_arguments
from tests.support.digits_runs import StopAfter, digits_spec, make_virtual_opener, open_inline_pool
from tests.support.digits_task import Digits
from tests.support.invalid_tasks import Price
from tests.support.quantiles_task import Demand
from tests.support.soak_marks import soak_only

pytestmark = pytest.mark.integration


PARENTS = {"count": 3, "start_epochs": 1.0, "epochs": 1.0, "batch_size": 50}
SEEING_DATA = ["fisher", "regmean", "git_re_basin"]
EVERYTHING = ["uniform", "greedy_soup", {"task_arithmetic": {"alpha": [0.3, 0.6]}}, "model_stock", "ties", "iso_c"]


def merge_spec(state: Path, **merge: Any) -> dict[str, Any]:
    settings = {"workers": 3, **({"parents": PARENTS} if "sources" not in merge else {}), **merge}
    return {
        "task": "tests.support.digits_task:Digits",
        "merge": settings,
        "state": str(state),
        "tracking": {"enabled": False},
    }


def merged(state: Path, open_pool: OpenPool = open_inline_pool, name: str = "merge", **merge: Any) -> Outcome:
    return start(check(merge_spec(state, **merge)), open_pool=open_pool, name=name)


def trained(state: Path, name: str, **train: Any) -> Outcome:
    return start(digits_spec(state, epochs=1, **train), open_pool=open_inline_pool, name=name)


def accuracy(outcome: Outcome) -> float:
    """Return the model file's test accuracy, computed with plain PyTorch."""
    assert outcome.model_file is not None
    module = build_model(Digits(), read_model_arguments(outcome.model_file))
    weights = Layout.from_module(module).flatten_state(load_file(outcome.model_file))
    features, targets = zip(*Digits().data(Split.TEST), strict=True)  # type: ignore[call-overload]
    outputs = unflatten(module, weights).eval()(torch.stack(features))
    return float((outputs.argmax(1) == torch.stack(targets)).double().mean())


def table(outcome: Outcome, name: str = "candidates") -> Any:
    with pa.OSFile(str(outcome.folder / "results" / f"{name}.arrow")) as file:
        return pa.ipc.open_file(file).read_all()


def test_trained_parents_are_merged_by_every_method_and_the_best_is_saved(tmp_path: Path) -> None:
    searched = {"breadcrumbs": {"density": {"float": [0.1, 0.9]}, "alpha": 0.5}}
    ensembles = {"ensemble": {"weights": ["exact", "greedy", "stacked", "equal"]}}
    methods = [*EVERYTHING, searched, ensembles, {"atlas": {"steps": 5}}, *SEEING_DATA]
    outcome = merged(tmp_path, method=methods, trials=2)
    assert outcome.outcome == "done"
    assert outcome.metrics["test_accuracy"] == pytest.approx(accuracy(outcome))
    rows = table(outcome).to_pylist()
    values = [row["value"] for row in rows if row["kind"] == "candidate"]
    (chosen,) = [row for row in rows if row["kind"] == "candidate" and row["best"]]
    assert chosen["value"] == max(values)
    assert (
        outcome.metrics["validation_accuracy"] == chosen["validation_accuracy"]
    )  # ensembles use a cross-validated score
    tried = [json.loads(row["options"]) for row in rows if row["recipe"] == "breadcrumbs"]
    assert [0.1 <= options["density"] <= 0.9 and options["alpha"] == 0.5 for options in tried] == [True, True]
    assert {row["recipe"] for row in rows} >= {"ties", "model_stock", "ensemble", "atlas", "greedy_soup", *SEEING_DATA}
    assert (outcome.folder / "results" / "candidates.png").stat().st_size > 1000
    classes = table(outcome, "classes").to_pandas()
    assert (classes["samples"] * classes["merge"]).sum() / classes["samples"].sum() == pytest.approx(accuracy(outcome))
    flips = json.loads((outcome.folder / "results" / "merge.json").read_text())["flips"]
    before = (classes["samples"] * classes["best_source"]).sum() / classes["samples"].sum()
    assert accuracy(outcome) - before == pytest.approx(flips["gained"] - flips["lost"])
    assert table(outcome, "cosines").num_rows == 9
    assert replay(outcome.folder).same
    printed = dict(outcome.rows)
    assert printed["before"].startswith("parent ")
    assert printed["after"].startswith(f"{chosen['label']}: validation loss ")
    assert printed["verdict"].startswith("the merged model is ")


def test_every_pool_gives_the_same_model(tmp_path: Path) -> None:
    outcomes = [
        merged(tmp_path, open_pool, f"merge-{number}", method=EVERYTHING)
        for number, open_pool in enumerate([open_inline_pool, make_virtual_opener(Faults(crash=0.05, lost=0.05))])
    ]
    assert len({outcome.weights_sha256 for outcome in outcomes}) == 1
    assert all(replay(outcome.folder).same for outcome in outcomes)


@pytest.mark.parametrize(("weights", "kind"), [("exact", Ensemble), ("stacked", Stacked)])
def test_an_ensemble_supports_regression(tmp_path: Path, weights: str, kind: type[nn.Module]) -> None:
    method = {"ensemble": {"weights": weights}}
    spec = merge_spec(tmp_path, method=method, metric="loss", parents={**PARENTS, "batch_size": 2})
    outcome = start(check({**spec, "task": "tests.support.invalid_tasks:Price"}), open_pool=open_inline_pool)
    assert outcome.outcome == "done", outcome.reason
    assert replay(outcome.folder).same
    module = load(outcome.run, state=tmp_path)
    assert isinstance(module, kind)
    inputs, targets = map(torch.stack, zip(*Price().data(Split.TEST), strict=True))
    assert outcome.metrics["test_loss"] == pytest.approx(float(mse_loss(module(inputs)[:, 0], targets)))


def test_a_quantile_ensemble_reaches_its_nominal_coverage(tmp_path: Path) -> None:
    method = {"ensemble": {"weights": ["exact", "greedy", "stacked", "equal"]}}
    spec = merge_spec(tmp_path, method=method, metric="loss")
    outcome = start(check({**spec, "task": "tests.support.quantiles_task:Demand"}), open_pool=open_inline_pool)
    assert outcome.outcome == "done", outcome.reason
    assert replay(outcome.folder).same
    inputs, targets = map(torch.stack, zip(*Demand().data(Split.TEST), strict=True))  # type: ignore[call-overload]
    outputs = load(outcome.run, state=tmp_path)(inputs)
    covered = ((outputs[:, 0] <= targets) & (targets <= outputs[:, 2])).double().mean()
    assert outcome.metrics["test_coverage"] == pytest.approx(float(covered))
    assert 0.87 < covered < 0.95
    (source,) = [row for row in table(outcome).to_pylist() if row["kind"] == "source" and row["best"]]
    assert abs(source["test_coverage"] - 0.9) > 0.05  # after so little training


def test_an_ensemble_is_saved_as_one_model_file(tmp_path: Path) -> None:
    outcome = merged(tmp_path, method="ensemble")
    assert outcome.model_file is not None
    assert len(read_model_arguments(outcome.model_file)["ensemble.members"]) == 3
    assert outcome.metrics["test_accuracy"] == pytest.approx(accuracy(outcome))


def test_runs_files_and_folders_are_sources_and_the_manifest_names_them(tmp_path: Path) -> None:
    start_of_all = trained(tmp_path, "start")
    one = trained(tmp_path, "one", optimizer={"name": "sgd", "lr": 0.05})
    folder = tmp_path / "folder"
    folder.mkdir()
    assert start_of_all.model_file is not None
    (folder / "model.safetensors").write_bytes(start_of_all.model_file.read_bytes())
    assert one.model_file is not None
    outcome = merged(tmp_path, sources=["run:start", str(one.model_file), str(folder)], method=["uniform", "slerp"][:1])
    assert outcome.outcome == "done"
    manifest = json.loads((outcome.folder / "results" / "merge.json").read_bytes())
    assert [source["name"] for source in manifest["sources"]] == ["run:start", str(one.model_file), str(folder)]
    assert manifest["sources"][0]["run"] == "start"
    assert manifest["sources"][0]["weights_sha256"] == manifest["sources"][2]["weights_sha256"]
    assert manifest["weights_sha256"] == outcome.weights_sha256
    one.model_file.unlink()  # the run keeps a copy of its sources
    assert replay(outcome.folder).same


@pytest.mark.parametrize("batches", [4, *soak_only(1, 9)])
def test_a_stopped_merge_resumes_after_its_sources_are_deleted(tmp_path: Path, batches: int) -> None:
    files = [
        trained(tmp_path, name, optimizer={"name": "sgd", "lr": lr}).model_file
        for name, lr in (("a", 0.05), ("b", 0.1))
    ]
    settings: dict[str, Any] = {
        "sources": [str(file) for file in files],
        "method": ["uniform", "greedy_soup", "ensemble"],
    }
    whole = merged(tmp_path, name="whole", **settings)
    stop = StopAfter(batches)
    spec = check(merge_spec(tmp_path, **settings))
    stopped = start(spec, open_pool=open_inline_pool, name="stopped", observers=[stop], stop=stop)
    assert stopped.outcome == "interrupted"
    for file in files:
        assert file is not None
        file.unlink()
    resumed = resume(stopped.folder, open_pool=open_inline_pool)
    assert resumed.outcome == "done"
    assert resumed.weights_sha256 == whole.weights_sha256
    assert table(resumed).to_pylist() == table(whole).to_pylist()
    assert replay(resumed.folder).same


def test_task_vectors_are_relative_to_the_given_base(tmp_path: Path) -> None:
    trained(tmp_path, "base")
    trained(tmp_path, "tuned", optimizer={"name": "sgd", "lr": 0.02})
    outcome = merged(
        tmp_path, sources=["run:tuned"], base="run:base", method={"task_arithmetic": {"alpha": [0.0, 0.5, 1.0]}}
    )
    values = {row["label"]: row["value"] for row in table(outcome).to_pylist()}
    (source,) = [value for label, value in values.items() if label == "run:tuned"]
    assert values["task_arithmetic(alpha=1)"] == source


def test_a_runs_initial_weights_can_be_the_base(tmp_path: Path) -> None:
    first = trained(tmp_path, "first")
    trained(tmp_path, "second", start="run:first")
    (found,) = find_models("start:second", tmp_path)
    assert (found.name, found.path) == ("run:first", first.model_file)
    with pytest.raises(SourceMissing, match=r"'start:first' .*random weights"):
        find_models("start:first", tmp_path)


def problems(state: Path, **merge: Any) -> str:
    with pytest.raises(SpecInvalid) as refused:
        check(merge_spec(state, **merge))
    return str(refused.value)


def test_incompatible_sources_are_rejected_before_start(tmp_path: Path) -> None:
    trained(tmp_path, "one")
    trained(tmp_path, "wide", model={"width": 16})
    torch.manual_seed(5)
    unrelated = tmp_path / "stranger.safetensors"
    from safetensors.torch import save_file

    save_file(dict(Digits().model().state_dict()), unrelated)
    broken = tmp_path / "broken.safetensors"
    bad = load_file(tmp_path / "one" / "model.safetensors")
    bad["2.bias"][3] = float("nan")
    save_file(bad, broken)

    assert "median cosine" in problems(tmp_path, sources=["run:one", str(unrelated)])
    check(merge_spec(tmp_path, sources=["run:one", str(unrelated)], allow_unrelated=True))
    check(merge_spec(tmp_path, sources=["run:one", str(unrelated)], method="ensemble"))
    messages = problems(tmp_path, sources=["run:one", str(broken)])
    assert "1 of the 10 elements of tensor '2.bias'" in messages
    check(merge_spec(tmp_path, sources=["run:one", str(unrelated)], method="git_re_basin"))
    messages = problems(tmp_path, sources=["run:one", str(unrelated)], base="run:one", method="tise")
    assert messages.startswith("merge.method ")
    assert "did you mean 'ties'" in messages
    assert len(messages.splitlines()) == 1
    assert problems(tmp_path, sources=["run:one", str(broken)], method="ensemble").startswith("merge.sources.1 ")
    messages = problems(tmp_path, sources=["run:one", "run:wide"])
    assert "arguments {'width': 16}" in messages
    check(merge_spec(tmp_path, sources=["run:one", "run:wide"], method="ensemble"))
    messages = problems(tmp_path, sources=["run:none", "search:one/top:3", "nowhere", "mlflow:../x"])
    for clause in (
        "merge.sources.0 'run:none' cannot be found",
        "merge.sources.1 'search:one/top:3' has no saved trial",
        "merge.sources.2 'nowhere' does not exist",
        "merge.sources.3 'mlflow:../x' is not of the form mlflow:RUN_ID",
    ):
        assert clause in messages
    messages = problems(
        tmp_path, sources=["run:one", {"path": str(unrelated), "model": {"width": "x"}}], method="ensemble"
    )
    assert "merge.sources.1 cannot be loaded: Digits.model(width='x') raised TypeError" in messages
    assert "{path: …, model: {…}}" in messages
    assert not (tmp_path / "merge").exists()


def test_files_corrupted_after_validation_are_rejected_too(tmp_path: Path) -> None:
    trained(tmp_path, "one")
    spec = Spec.model_validate(merge_spec(tmp_path, sources=["run:one", "run:gone"]))
    with pytest.raises(ModelsNotMergeable, match="run:gone"):
        start(spec, open_pool=open_inline_pool, name="merge")
    assert not (tmp_path / "merge").exists()


def test_sources_are_scanned_once_unless_they_change(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    reads: list[str] = []
    read = SafetensorsFile.tensor
    monkeypatch.setattr(SafetensorsFile, "tensor", lambda file, name: reads.append(name) or read(file, name))
    models = [trained(tmp_path, name, optimizer={"name": "sgd", "lr": lr}) for name, lr in (("a", 0.05), ("b", 0.1))]
    spec = check(merge_spec(tmp_path, sources=["run:a", "run:b"], method="uniform"))
    at_the_gate = reads.copy()
    assert len(at_the_gate) == 2 * len(set(at_the_gate))
    start(spec, open_pool=open_inline_pool, name="merge")
    assert len(reads) == 2 * len(at_the_gate)  # taken into the run
    assert models[0].model_file is not None
    models[0].model_file.write_bytes(models[0].model_file.read_bytes())
    check(spec.model_dump(mode="json"))
    assert len(reads) == 3 * len(at_the_gate)


class Adapted(Digits):
    """The task with a trainable product of two factors beside its frozen first layer."""

    def model(self, rank: int = 2) -> nn.Module:
        module = nn.Sequential(nn.Flatten(), nn.Linear(64, 10))
        module[1].weight.requires_grad_(False)
        module.register_parameter("lora_A", nn.Parameter(torch.zeros(rank, 64)))
        module.register_parameter("lora_B", nn.Parameter(torch.zeros(10, rank)))
        return module


def test_parents_that_differ_in_both_factors_are_rejected_unless_the_method_multiplies_them(tmp_path: Path) -> None:
    spec = merge_spec(tmp_path, method="atlas") | {"task": f"{__name__}:Adapted"}
    with pytest.raises(SpecInvalid, match="'lora_A' and 'lora_B' are the two low-rank factors"):
        check(spec)
    for method in ("ensemble", "uniform"):
        assert check(spec | {"merge": {"workers": 1, "parents": PARENTS, "method": method}})


def test_a_search_without_top_gives_all_its_kept_trials(tmp_path: Path) -> None:
    search = {"workers": 2, "method": "grid", "epochs": 1, "space": {"optimizer.lr": {"choice": [0.01, 0.02, 0.03]}}}
    start(check({**merge_spec(tmp_path), "merge": None, "search": search}), open_pool=open_inline_pool, name="sweep")
    trials = [load_file(file) for file in (tmp_path / "sweep" / "models").glob("*.safetensors")]
    outcome = merged(tmp_path, sources=["search:sweep"], method="uniform")
    explicit = merged(tmp_path, name="explicit", sources=[f"search:sweep/top:{len(trials)}"], method="uniform")
    assert len(trials) == 3
    assert len(table(outcome)) == len(table(explicit))
    torch.testing.assert_close(load_file(outcome.model_file), load_file(explicit.model_file), rtol=0, atol=0)

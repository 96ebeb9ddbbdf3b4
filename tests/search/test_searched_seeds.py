"""Trials that differ only in a seed are ranked by their mean."""

from __future__ import annotations

from functools import partial
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import Tensor, nn
from torch.utils.data import TensorDataset

import ripieno
from ripieno.errors import SpecInvalid
from ripieno.orchestrator.runs.preflight import check

pytestmark = pytest.mark.integration

LOSSES = {"lucky": [0.1, 0.9, 0.8], "steady": [0.4, 0.3, 0.5], "unstable": [0.05, 0.05, float("nan")]}
UNTRACKED = {"tracking": {"enabled": False}}


@pytest.fixture(autouse=True)
def project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("ripieno._api.searching.run", partial(ripieno.run, debug=True))


def objective(config: dict[str, Any]) -> None:
    folder = Path(ripieno.get_trial().folder, "saved")
    folder.mkdir(parents=True)
    (folder / "kind").write_text(config["kind"])
    ripieno.report({"loss": LOSSES[config["kind"]][config["seed"]]}, checkpoint=folder)


class Constant(ripieno.Task):
    def model(self, kind: str = "steady", seed: int = 0) -> nn.Module:
        model = nn.Linear(1, 1)
        model.register_buffer("loss", torch.tensor(LOSSES[kind][seed]))
        return model

    def data(self, split: str) -> TensorDataset:
        return TensorDataset(torch.ones(4, 1), torch.ones(4, 1))

    def loss(self, model: nn.Module, batch: Any) -> Tensor:
        return 0 * model(batch[0]).sum() + model.loss


def assert_is_steady(result: ripieno.SearchResult, key: str) -> None:
    assert result.best_config[key] == "steady"
    assert result.best_value == pytest.approx(0.4)
    ranked = sorted((row for row in result.trials.to_pylist() if row["rank"]), key=lambda row: row["rank"])
    assert [row[f"config.{key}"] for row in ranked] == ["steady"] * 2
    assert [row["trial"] for row in ranked] == sorted(row["trial"] for row in ranked)
    assert ripieno.replay(result.outcome.run).same


@pytest.mark.parametrize("method", ["grid", "random"])
def test_a_functions_best_configuration_has_the_best_mean_and_keeps_its_checkpoint(method: str) -> None:
    space = {"kind": {"choice": [*LOSSES]}, "seed": {"choice": [0, 1, 2]}}
    result = ripieno.search(objective, space, metric="loss", method=method, keep=2, **UNTRACKED)
    assert_is_steady(result, "kind")
    assert result.best_checkpoint is not None
    assert (result.best_checkpoint / "kind").read_text() == "steady"


@pytest.mark.parametrize("confirm", [None, {"top": 1}])
def test_a_tasks_search_delivers_a_model_of_the_best_mean(confirm: Any) -> None:
    space = {"model.kind": {"choice": [*LOSSES]}, "model.seed": {"choice": [0, 1, 2]}}
    search = {"workers": 1, "method": "grid", "space": space, "metric": "loss", "keep": 2, "confirm": confirm}
    outcome = ripieno.run({"task": f"{__name__}:Constant", "search": search, **UNTRACKED}, debug=True)
    result = ripieno.SearchResult.load(outcome.run)
    assert_is_steady(result, "model.kind")
    assert float(ripieno.load(outcome.run).loss) == pytest.approx(LOSSES["steady"][result.best_config["model.seed"]])


def test_a_function_cannot_get_seeds_from_both_the_space_and_the_confirmation() -> None:
    space = {"kind": {"choice": [*LOSSES]}, "seed": {"choice": [0, 1]}}
    search = {"workers": 1, "objective": f"{__name__}:objective", "space": space, "metric": "loss", "confirm": {}}
    with pytest.raises(SpecInvalid, match=r"search\.confirm.*seed"):
        check({"search": search, **UNTRACKED})

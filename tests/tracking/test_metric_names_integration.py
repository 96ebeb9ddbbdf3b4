"""No verb's result depends on what a task calls its metrics, and the summary names the metric that decided."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Any

import pytest
from torch import nn

from ripieno import Split, Task
from ripieno.data import digits
from ripieno.orchestrator.records.summary.run_outcome_types import Outcome
from ripieno.orchestrator.runs.lifecycle.multi_stage_run import run_chain
from ripieno.orchestrator.runs.lifecycle.run_lifecycle import start
from ripieno.orchestrator.runs.preflight import check
from ripieno.orchestrator.spec import Spec
from tests.support.digits_runs import open_inline_pool

pytestmark = pytest.mark.integration


class Named(Task):
    def model(self, hidden: int = 16) -> nn.Module:
        return nn.Sequential(nn.Flatten(), nn.Linear(64, hidden), nn.ReLU(), nn.Linear(hidden, 10))

    def data(self, split: Split) -> Any:
        return digits(split)


class Renamed(Named):
    """Each name suggests the wrong direction."""

    def metrics(self, model: nn.Module, batch: Any) -> Mapping[str, Any]:
        metrics = super().metrics(model, batch)
        return {"error": metrics["accuracy"], "reward": metrics["loss"]}


class Abbreviated(Named):
    def metrics(self, model: nn.Module, batch: Any) -> Mapping[str, Any]:
        metrics = super().metrics(model, batch)
        return {"acc": metrics["accuracy"], "loss": metrics["loss"]}


class OwnTraining(Named):
    def fit_client(self, model: nn.Module, data: Any) -> tuple[Mapping[str, Any], int, Mapping[str, Any]]:
        return model.state_dict(), len(data), {"class_worst": 0.5}


TRAINING = {"workers": 1, "batch_size": 260, "optimizer": {"name": "sgd", "lr": 0.5}}
AUTOHAS = {"autohas": {"updates": 4, "candidates": 2, "steps": 2, "weights": "kept"}}
RATES = {"optimizer.lr": {"choice": [0.001, 0.03, 0.5]}}
FEDERATE = {"workers": 1, "clients": 4, "rounds": 3, "local": {"steps": 3}, "proxy": {"samples": 40}}


def make_sections(verb: str, by: Mapping[str, str]) -> dict[str, Any]:
    """Return the sections of a spec that decides by this metric and mode."""
    search = {**TRAINING, **by, "epochs": 3, "space": RATES}
    stopping = {"early_stopping": {**by, "patience": 2}, "learning_rate_plateau": {**by, "patience": 0}}
    table = {**by, "method": "grid", "target": 0.3, "space": {"federate.aggregation": {"choice": ["fedavg", "fedlaw"]}}}
    sections: dict[str, dict[str, Any]] = {
        "train": {"train": {**TRAINING, **stopping, "epochs": 6, "checkpoints": {"best": by}}},
        "asha": {"search": {**search, "method": "asha", "trials": 3, "confirm": None}},
        "autohas": {"search": {**search, "method": AUTOHAS, "space": {"model.hidden": {"choice": [8, 16]}}}},
        "merge": {
            "search": {**search, "method": "grid", "keep": 3, "confirm": None},
            "then": [{"merge": {**by, "workers": 1, "method": "greedy_soup"}}],
        },
        "compress": {"train": {**TRAINING, "epochs": 2}, "then": [{"compress": {**by, "workers": 1}}]},
        "federate": {"federate": FEDERATE},
        "table": {"federate": FEDERATE, "search": table},
    }
    return sections[verb]


def run_stage(spec: Spec, run: str, parent: str) -> Outcome:
    return start(spec, name=run, parent=parent, open_pool=open_inline_pool)


def run(state: Path, task: type[Task], sections: Mapping[str, Any]) -> Outcome:
    spec = {"task": f"{__name__}:{task.__name__}", "state": str(state), "tracking": {"enabled": False}, **sections}
    outcome = run_chain(check(spec), do=run_stage) if "then" in spec else start(check(spec), open_pool=open_inline_pool)
    assert outcome.outcome == "done", outcome.reason
    return outcome


@pytest.mark.parametrize("verb", ["train", "asha", "autohas", "merge", "compress", "federate", "table"])
@pytest.mark.usefixtures("accepts_chance")
def test_renamed_metrics_give_the_same_model(verb: str, tmp_path: Path) -> None:
    named = run(tmp_path, Named, make_sections(verb, {}))
    renamed = run(tmp_path, Renamed, make_sections(verb, {"metric": "error", "mode": "max"}))
    assert renamed.weights_sha256 == named.weights_sha256 != ""
    assert renamed.metrics["test_error"] == named.metrics["test_accuracy"]
    if verb != "federate":  # it decides by no metric
        label = "stage 2" if verb in ("merge", "compress") else "metric"
        assert "accuracy, higher" in dict(named.rows)[label]
        assert "error, higher" in dict(renamed.rows)[label]
    if verb == "table":
        bodies = [(each.folder / "results/table.md").read_text().splitlines()[1:] for each in (named, renamed)]
        assert bodies[0] == bodies[1]


def test_the_summary_names_a_default_metric_and_an_inferred_direction(tmp_path: Path) -> None:
    sections = {"early_stopping": {}, "learning_rate_plateau": {"metric": "acc"}}
    outcome = run(tmp_path, Abbreviated, {"train": {**TRAINING, "epochs": 1, **sections}})
    assert {text for label, text in outcome.rows if label == "metric"} == {
        "loss, lower is better (train.early_stopping)",
        "acc, higher is better (train.learning_rate_plateau)",
    }


def test_a_table_never_shows_the_best_clients_as_the_worst(tmp_path: Path) -> None:
    federate = {"workers": 1, "clients": 3, "rounds": 1, "aggregation": "fedavg", "personal": ["3.*"]}
    search = {"method": "grid", "space": {"federate.local.steps": {"choice": [1, 3]}}}
    named = run(tmp_path, Named, {"federate": federate, "search": search})
    renamed = run(tmp_path, Renamed, {"federate": federate, "search": {**search, "metric": "error", "mode": "max"}})
    assert "worst" in (named.folder / "results/table.md").read_text()
    assert "worst" not in (renamed.folder / "results/table.md").read_text()
    assert "lowest accuracy" in dict(named.rows)["worst clients"]
    assert "highest error" in dict(renamed.rows)["worst clients"], "table.csv still has the column"


def test_a_clients_metric_may_be_named_like_a_statistic(tmp_path: Path) -> None:
    outcome = run(
        tmp_path, OwnTraining, {"federate": {"workers": 1, "clients": 2, "rounds": 1, "aggregation": "fedavg"}}
    )
    assert "not written" not in dict(outcome.rows)
    assert (outcome.folder / "results/partition.arrow").exists()

"""A merge of a search's models includes the search's final model, whatever its method."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import load_file

from ripieno import replay
from ripieno.orchestrator.records.summary.run_outcome_types import Outcome
from ripieno.orchestrator.runs.lifecycle.run_lifecycle import start
from ripieno.orchestrator.runs.preflight import check
from tests.merge.test_merge_run import merge_spec, merged, table
from tests.support.digits_runs import open_inline_pool

pytestmark = pytest.mark.integration


@pytest.fixture(scope="module")
def searched(tmp_path_factory: pytest.TempPathFactory) -> Outcome:
    """A search whose budget ends before any trial has learned much, so that only its retrained winner is good."""
    space = {"optimizer.lr": {"log": [0.02, 0.05]}}
    method = {"asha": {"first": 0.1}}
    search = {"workers": 1, "trials": 3, "epochs": 2, "space": space, "method": method, "budget_steps": 5}
    spec = {**merge_spec(tmp_path_factory.mktemp("runs")), "merge": None, "search": {**search, "confirm": {"top": 1}}}
    return start(check(spec), open_pool=open_inline_pool, name="sweep")


def merge_search(searched: Outcome, name: str, **options: Any) -> tuple[Outcome, list[str]]:
    outcome = merged(searched.folder.parent, name=name, sources=["search:sweep/top:2"], **options)
    assert outcome.outcome == "done", outcome.reason
    assert outcome.model_file is not None
    sources = {row["label"]: row for row in table(outcome).to_pylist() if row["kind"] == "source"}
    assert sources["sweep/winner"]["value"] == searched.metrics["validation_accuracy"]
    assert "sweep/winner" in dict(outcome.rows)["verdict"]
    return outcome, [*sources]


def test_the_default_method_delivers_a_winner_that_beats_the_soup(searched: Outcome) -> None:
    outcome, _ = merge_search(searched, "default")
    torch.testing.assert_close(load_file(outcome.model_file), load_file(searched.model_file), rtol=0, atol=0)
    assert replay(outcome.run, state=searched.folder.parent).same


@pytest.mark.parametrize("method", ["uniform", {"linear": {"weight": {"each": [1, 1]}}}], ids=["uniform", "linear"])
def test_a_named_method_averages_only_the_trials_and_is_compared_with_the_winner(
    searched: Outcome, method: Any
) -> None:
    outcome, _ = merge_search(searched, f"named-{len(method)}", method=method)
    first, second = map(load_file, sorted(Path(searched.folder, "models").iterdir())[:2])
    torch.testing.assert_close(
        load_file(outcome.model_file), {name: (first[name] + second[name]) / 2 for name in first}
    )
    assert "worse" in dict(outcome.rows)["verdict"]


def test_in_an_ensemble_the_winner_takes_the_place_of_its_trial(searched: Outcome) -> None:
    outcome, labels = merge_search(searched, "ensemble", method={"ensemble": {"weights": "auto"}})
    assert len(labels) == 2
    assert not any(label.endswith(f"-trial-{searched.tags['ripieno.chosen_trial']}") for label in labels)
    assert outcome.metrics["validation_accuracy"] >= searched.metrics["validation_accuracy"] - 0.01

"""Ranking, filtering and comparing stored runs."""

from __future__ import annotations

from pathlib import Path

import pytest

from ripieno.orchestrator.cli.run_output_formatting import render_diff, render_text
from ripieno.orchestrator.records.run_diff import diff_json, diff_runs
from ripieno.orchestrator.records.run_status import filter_runs, list_all_runs, rank_runs
from ripieno.orchestrator.runs.lifecycle.run_lifecycle import start
from tests.support.digits_runs import digits_spec, open_inline_pool


@pytest.fixture(scope="module")
def state(tmp_path_factory: pytest.TempPathFactory) -> Path:
    state = tmp_path_factory.mktemp("runs")
    for name, epochs in (("short", 0.1), ("long", 2.0)):
        start(digits_spec(state, epochs=epochs), open_pool=open_inline_pool, name=name)
    return state


@pytest.mark.parametrize("metric", ["accuracy", "test_accuracy", "test_loss"])
@pytest.mark.slow
def test_the_best_run_is_listed_first(state: Path, metric: str) -> None:
    assert [run.name for run in rank_runs(list_all_runs(state), metric)] == ["long", "short"]
    assert rank_runs(list_all_runs(state), "f1") == []


def test_runs_are_filtered_by_spec_values(state: Path) -> None:
    for wanted, names in (
        ({"train.epochs": 2}, ["long"]),
        ({"train.optimizer.name": "sgd", "status": "done"}, ["long", "short"]),
        ({"train.nothing.there": 1}, []),
    ):
        assert sorted(run.name for run in filter_runs(list_all_runs(state), wanted)) == names


def test_a_diff_shows_differences_in_spec_and_results(state: Path) -> None:
    found = list(diff_runs(state / "short", state / "long"))
    names = {difference.name for difference in found}
    assert {name for name in names if name.startswith(("train", "task", "seed"))} == {"train.epochs"}
    assert {"test_accuracy", "test_loss"} <= names
    text = render_text(render_diff("short", "long", found))
    assert "train.epochs" in text
    assert list(diff_runs(state / "long", state / "long")) == []
    assert "no recorded differences" in render_text(render_diff("long", "long", []))


def test_keys_in_only_one_run_are_shown_as_differences() -> None:
    found = diff_json({"a": {"b": 1, "c": 2}}, {"a": {"b": 1}, "d": 3})
    assert [tuple(difference) for difference in found] == [("a.c", 2, None), ("d", None, 3)]

"""Warm start of a search from an earlier one, in its folder or in MLflow."""

from __future__ import annotations

import json
from pathlib import Path
from random import Random

import pyarrow as pa
import pytest
from mlflow import MlflowClient

from ripieno.orchestrator.engine.spaces.space_parsing import read_space
from ripieno.orchestrator.engine.storage.run_folder import RunFolder
from ripieno.orchestrator.records.trial_table_rows import TrialRow, build_trial_table
from ripieno.orchestrator.runtime.models.model_reference_resolution import SourceMissing
from ripieno.orchestrator.runtime.result_files.arrow_tables import write_arrow
from ripieno.orchestrator.search.earlier_search import WarmStartInvalid, resolve_earlier_search
from ripieno.orchestrator.spec import Spec
from tests.support.tracked_runs import sqlite_uri

pytestmark = pytest.mark.integration

TRIED = {0.1: 0.5, 0.2: None, 0.3: 0.9, 9.0: 0.7}


def make_spec(state: Path, **search: object) -> Spec:
    space = {"optimizer.lr": {"log": [0.01, 1.0]}}
    return Spec.model_validate(
        {
            "task": "tests.support.digits_task:Digits",
            "state": str(state),
            "search": {"workers": 1, "space": space, **search},
        }
    )


def found(spec: Spec) -> list[tuple[object, float]]:
    assert spec.search is not None
    trials = resolve_earlier_search(spec).search.known
    return [(trial.config["optimizer.lr"], trial.value) for trial in trials]


@pytest.fixture(scope="module")
def state(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A state folder with one search, r-1."""
    state = tmp_path_factory.mktemp("project") / "runs"
    files = RunFolder(state / "r-1")
    files.results.mkdir(parents=True)
    files.spec.write_text(make_spec(state).model_dump_json())
    table = build_trial_table(
        [
            TrialRow(n, None, "done", TRIED[lr], 1.0, 1.0, "w", 0.0, 1.0, {"optimizer.lr": lr}, [])
            for n, lr in enumerate(TRIED)
        ]
    )
    with pa.ipc.new_file(str(files.results / "trials.arrow"), table.schema) as file:
        file.write_table(table)
    return state


@pytest.fixture(scope="module")
def in_mlflow(state: Path) -> str:
    """The same search, recorded in MLflow."""
    client = MlflowClient(sqlite_uri(state.parent))
    run = client.create_run(client.create_experiment("searches", (state.parent / "artifacts").as_uri())).info.run_id
    client.log_artifact(run, str(state / "r-1" / "spec.json"))
    client.log_artifacts(run, str(state / "r-1" / "results"), "results")
    return f"mlflow:{run}"


def test_earlier_results_within_this_space_are_reused(state: Path, in_mlflow: str) -> None:
    for run in ("r-1", in_mlflow):
        assert found(make_spec(state, start_from=run)) == [(0.1, 0.5), (0.3, 0.9)]


def test_a_search_of_another_space_or_metric_cannot_be_reused(state: Path) -> None:
    with pytest.raises(WarmStartInvalid, match=r"r-1 .*space \(optimizer.lr\)"):
        found(make_spec(state, start_from="r-1", space={"optimizer.lr": {"log": [0.001, 0.01]}}))
    with pytest.raises(WarmStartInvalid, match=r"r-1 .*accuracy.*loss"):
        found(make_spec(state, start_from="r-1", metric="loss"))


def test_a_run_in_mlflow_without_trials_is_named(state: Path, in_mlflow: str) -> None:
    client = MlflowClient(sqlite_uri(state.parent))
    run = client.create_run("0").info.run_id
    with pytest.raises(SourceMissing, match=r"MLflow.*spec.json"):
        found(make_spec(state, start_from=f"mlflow:{run}"))


@pytest.mark.parametrize("missing", [[], ["params"]])
def test_every_choice_round_trips_through_the_trials_table(tmp_path: Path, missing: list[str]) -> None:
    space = {
        "clip_norm": {"choice": [None, 1.0]},
        "model.depth": {"choice": [1, 2.5]},
        "model.norm": {"choice": [None, "batch", True, 3]},
        "model.head": {"choice": [{"value": None, "then": {"model.width": {"choice": [8, None]}}}, "1", "linear"]},
    }
    spec = make_spec(tmp_path, space=space)
    parsed, problems = read_space(space)
    assert not problems
    configs = [parsed.sample(Random(seed)) for seed in range(40)]
    files = RunFolder(tmp_path / "r-1")
    files.results.mkdir(parents=True)
    files.spec.write_text(spec.model_dump_json())
    rows = [TrialRow(n, None, "done", float(n), 1.0, 1.0, "w", 0.0, 1.0, one, []) for n, one in enumerate(configs)]
    write_arrow(build_trial_table(rows).drop_columns(missing), files.results / "trials.arrow")
    later = make_spec(tmp_path, space=space, start_from="r-1")
    assert later.search is not None
    known = resolve_earlier_search(later).search.known
    assert [json.dumps(trial.config) for trial in known] == [json.dumps(config) for config in configs]

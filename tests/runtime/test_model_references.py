"""Resolution of model references, and the errors for invalid ones."""

from __future__ import annotations

import os
from contextlib import closing
from pathlib import Path

import pytest
import torch
from safetensors.torch import save_file

from ripieno.orchestrator.engine.journal.file_journal import FileJournal
from ripieno.orchestrator.engine.journal.records import Ended, Started
from ripieno.orchestrator.engine.storage.run_folder import RunFolder
from ripieno.orchestrator.records.summary.model_hash_verification import hash_model_files
from ripieno.orchestrator.runtime.models.model_reference_resolution import SourceMissing, find_model_file, find_models
from ripieno.trainers.weights.model_description import ARGUMENTS, TASK
from tests.support.model_files import load_model_tensors

pytestmark = pytest.mark.integration


def saved(file: Path, width: int) -> Path:
    file.parent.mkdir(parents=True, exist_ok=True)
    save_file({"weight": torch.full((width,), float(width))}, file, {TASK: "m:T", ARGUMENTS: f'{{"width": {width}}}'})
    return file


@pytest.fixture
def state(tmp_path: Path) -> Path:
    """A run with a model, and a search with a hundred kept trials."""
    for run in ("one", "search", "unfinished"):
        (tmp_path / run).mkdir()
        (tmp_path / run / "spec.json").write_text("{}")
    saved(tmp_path / "one" / "model.safetensors", 3)
    for rank in range(1, 101):
        saved(tmp_path / "search" / "models" / f"{rank:02d}-trial-{140 - rank}.safetensors", rank)
    for run in ("one", "search"):
        ended(RunFolder(tmp_path / run))
    return tmp_path


def ended(files: RunFolder) -> None:
    """Append a final record that lists the run's models."""
    with closing(FileJournal(files.journal, files.run)) as journal:
        journal.append(Started(files.run, {}, "", "", {}, 0, ""))
        journal.append(Ended("done", "", "", "", hash_model_files(files)))


@pytest.mark.parametrize(
    ("source", "file"),
    [("run:one", "one/model.safetensors"), ("search:search/top:3", "search/models/02-trial-138.safetensors")],
)
def test_a_model_file_modified_after_its_run_is_rejected(state: Path, source: str, file: str) -> None:
    find_models(source, state)
    data = bytearray((state / file).read_bytes())
    data[-3] ^= 4
    (state / file).write_bytes(data)
    with pytest.raises(SourceMissing, match=r"cannot be used.*ripieno resume \w+"):
        find_models(source, state)
    (state / file).write_bytes(saved(state / "other.safetensors", 3).read_bytes())
    if "search" in source:
        with pytest.raises(SourceMissing, match="cannot be used"):
            find_models(source, state)


def test_the_model_of_an_unfinished_run_is_rejected(state: Path) -> None:
    saved(state / "unfinished" / "model.safetensors", 3)
    with pytest.raises(SourceMissing, match=r"cannot be verified.*end of the run"):
        find_models("run:unfinished", state)


def test_a_run_reference_gives_its_model_task_and_arguments(state: Path) -> None:
    (found,) = find_models("run:one", state)
    assert (found.name, found.arguments, found.task, found.run) == ("run:one", {"width": 3}, "m:T", "one")
    assert load_model_tensors(found.path)["weight"].tolist() == [3, 3, 3]


@pytest.mark.parametrize(
    ("source", "widths"), [("search:search/top:2", [1, 2]), ("search:search", list(range(1, 101)))]
)
def test_a_search_reference_gives_its_best_trials_in_rank_order(state: Path, source: str, widths: list[int]) -> None:
    found = find_models(source, state)
    assert [model.arguments for model in found] == [{"width": width} for width in widths]
    assert found[0].name == "search/01-trial-139"
    assert {model.run for model in found} == {"search"}
    assert find_model_file(source, state) == found[0].path


def test_a_search_that_kept_fewer_models_returns_those(state: Path) -> None:
    assert len(find_models("search:search/top:999", state)) == 100


def test_a_file_without_metadata_is_a_model_with_unknown_arguments(state: Path) -> None:
    file = state / "plain.safetensors"
    save_file({"weight": torch.ones(2)}, file)
    (found,) = find_models(str(file), state)
    assert (found.arguments, found.task, found.run) == (None, "", "")


@pytest.mark.parametrize(
    ("source", "why"),
    [
        ("run:two", "cannot be found"),
        ("run:../one", "cannot be found"),
        ("run:unfinished", "has not saved a model"),
        ("search:one/top:2", "has no saved trial"),
        ("search:search/top:0", "is not of the form search:RUN/top:N, with N >= 1"),
        ("search:search/best:2", "is not of the form search:RUN/top:N"),
        ("models:/soup", "is not of the form models:/NAME@ALIAS or models:/NAME/VERSION"),
        ("mlflow:", "is not of the form mlflow:RUN_ID"),
        ("nowhere.safetensors", "does not exist"),
    ],
)
def test_a_missing_model_is_reported_with_alternatives(state: Path, source: str, why: str) -> None:
    with pytest.raises(SourceMissing) as refused:
        find_models(source, state)
    assert str(refused.value).startswith(f"{source!r} {why}")


def test_a_reference_to_a_chain_lists_its_stages(state: Path) -> None:
    saved(state / "unfinished.1-train" / "model.safetensors", 2)
    saved(state / "unfinished.2-merge" / "model.safetensors", 2)
    with pytest.raises(SourceMissing, match=r"several stages.* run:unfinished\.2-merge$"):
        find_models("run:unfinished", state)


def test_looking_up_a_missing_mlflow_database_does_not_create_it(state: Path) -> None:
    database = state / "mlflow.db"
    with pytest.raises(SourceMissing, match=r"'mlflow:abc' .*/mlflow\.db does not exist"):
        find_models("mlflow:abc", state, f"sqlite:///{database}")
    assert not database.exists()


def test_a_file_of_another_format_is_rejected(state: Path) -> None:
    file = state / "text.safetensors"
    file.write_text("no tensors here")
    with pytest.raises(SourceMissing, match="not a safetensors"):
        find_models(str(file), state)


@pytest.mark.parametrize("metadata", ["{no json", "[1]", "5"])
def test_a_file_with_invalid_argument_metadata_is_named(state: Path, metadata: str) -> None:
    file = state / "odd.safetensors"
    save_file({"weight": torch.ones(1)}, file, {ARGUMENTS: metadata})
    with pytest.raises(SourceMissing, match=r"odd\.safetensors' .*metadata"):
        find_models(str(file), state)


def test_search_last_skips_later_runs_of_other_verbs(state: Path) -> None:
    (state / "search" / "spec.json").write_text('{"search": {"trials": 40}}')
    os.utime(state / "search" / "spec.json", (1, 1))
    assert [model.name for model in find_models("search:last/top:2", state)] == [
        "search/01-trial-139",
        "search/02-trial-138",
    ]

"""Lineage in MLflow: the origin of a run's initial model."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from ripieno.orchestrator.engine.storage.run_folder import RunFolder
from ripieno.orchestrator.engine.tensor_store.in_process_store import MemoryValues
from ripieno.orchestrator.runs.verb_registry import FinishedRun
from ripieno.orchestrator.runtime.result_files.model_lineage import build_lineage, build_start_lineage
from ripieno.orchestrator.runtime.result_files.run_id_file import save_identity
from ripieno.orchestrator.train.strategy import SyncTraining, SyncTrainingSettings
from tests.support.digits_runs import digits_spec


@pytest.fixture
def finished(tmp_path: Path) -> FinishedRun:
    spec = digits_spec(tmp_path)
    (tmp_path / "parent").mkdir()
    save_identity(tmp_path / "parent", spec.tracking_uri(tmp_path), "8c1")
    strategy = SyncTraining(SyncTrainingSettings(batch_size=1, epochs=1, optimizer={"name": "sgd", "lr": 1.0}))
    return FinishedRun(RunFolder(tmp_path / "child"), spec, strategy, MemoryValues(), lambda *_: None, lambda: ())


def test_a_parent_run_is_tagged_with_its_name_and_mlflow_id(finished: FinishedRun) -> None:
    tags = build_start_lineage(finished, "run:parent").tags
    assert {tag: json.loads(text) for tag, text in tags.items()} == {
        "ripieno.parents": ["parent"],
        "ripieno.parents.mlflow": ["8c1"],
    }


def test_a_run_in_mlflow_is_named_by_its_id_and_a_file_has_no_lineage(finished: FinishedRun) -> None:
    assert build_start_lineage(finished, "mlflow:0af").tags == {"ripieno.parents.mlflow": '["0af"]'}
    assert build_start_lineage(finished, "model.safetensors").tags == {}
    assert build_start_lineage(finished, None).tags == {}


def test_each_parent_is_named_once(finished: FinishedRun) -> None:
    models = [("parent", ""), ("other", ""), ("parent", "parent/01-trial-4")]
    tags, parents = build_lineage(finished, models, ["0af"])
    assert [(parent.run_id, parent.child) for parent in parents] == [("0af", ""), ("8c1", ""), ("8c1", "trial-4")]
    assert json.loads(tags["ripieno.parents"]) == ["parent", "other"]
    assert json.loads(tags["ripieno.parents.mlflow"]) == ["0af", "8c1"]

"""Merges from and into MLflow: logged models as sources, lineage, the registry, and ensembles as one module."""

from __future__ import annotations

import hashlib
import json
from pathlib import Path
from typing import Any

import mlflow
import mlflow.pytorch
import pytest
import torch
from mlflow import MlflowClient
from mlflow.entities import DatasetInput
from safetensors.torch import load_file

from ripieno.orchestrator.records.summary.run_outcome_types import Outcome
from ripieno.orchestrator.runs.lifecycle.run_lifecycle import start
from ripieno.orchestrator.runs.preflight import check
from ripieno.orchestrator.runs.replay.mlflow_sync import sync_tracking
from ripieno.orchestrator.runtime.models.model_reference_resolution import SourceMissing, find_models
from ripieno.trainers import Split
from tests.support.digits_runs import open_inline_pool
from tests.support.digits_task import Digits
from tests.support.fork_server import get_fork_server
from tests.support.tracked_runs import sqlite_uri

pytestmark = [pytest.mark.integration, pytest.mark.usefixtures("forked_writers")]

TASK = "tests.support.digits_task:Digits"


@pytest.fixture(scope="module")
def state(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The same for all tests of this file."""
    folder = tmp_path_factory.mktemp("tracked")
    sqlite_uri(folder)
    return folder / "runs"


def run(state: Path, name: str, **verb: Any) -> Outcome:
    spec = check({"task": TASK, "state": str(state), "tracking": {"experiment": "merge"}, **verb})
    outcome = start(spec, open_pool=open_inline_pool, name=name, fork_server=get_fork_server())
    if not get_datasets(outcome):  # datasets are logged last, so a busy machine may miss them
        assert sync_tracking(outcome.folder).complete
    return outcome


@pytest.fixture(scope="module")
def parents(state: Path) -> list[Outcome]:
    """Two runs from one start, which differ in their learning rate."""
    return [
        run(state, f"parent-{number}", train={"workers": 2, "optimizer": {"name": "sgd", "lr": rate}, "quorum": "full"})
        for number, rate in enumerate((0.05, 0.1))
    ]


def test_an_mlflow_model_can_be_merged_and_lineage_is_recorded(state: Path, parents: list[Outcome]) -> None:
    first, second = parents
    sources = [f"mlflow:{first.mlflow_run_id}", "run:parent-1"]
    merge = {"workers": 2, "sources": sources, "method": "uniform", "registered_as": "soup@champion"}
    outcome = run(state, "merged", merge=merge)
    client = MlflowClient(outcome.tracking_uri)
    tags = client.get_run(outcome.mlflow_run_id).data.tags
    assert json.loads(tags["ripieno.parents"]) == ["parent-1"]
    assert json.loads(tags["ripieno.parents.mlflow"]) == [first.mlflow_run_id, second.mlflow_run_id]
    assert [version.run_id for version in client.search_model_versions("name = 'soup'")] == [outcome.mlflow_run_id]
    files = {file.path for file in client.list_artifacts(outcome.mlflow_run_id, "results")}
    assert files == {
        *(f"results/{name}.arrow" for name in ("candidates", "classes", "cosines")),
        *(f"results/{name}" for name in ("candidates.png", "cosines.png", "merge.json")),
    }
    logged = client.get_run(outcome.mlflow_run_id).data.metrics
    assert logged["equal_weights_test_accuracy"] == outcome.metrics["test_accuracy"]
    assert logged["best_source_test_accuracy"] in [parent.metrics["test_accuracy"] for parent in parents]
    assert get_datasets(outcome).keys() == {"validation", "test"}
    assert get_datasets(outcome)["test"] == get_datasets(first)["test"]
    assert list_input_models(outcome) == list_output_models(first) | list_output_models(second)
    assert ("registered", "models:/soup@champion") in outcome.rows
    for name in ("models:/soup@champion", "models:/soup/1", "models:/soup/latest"):
        (found,) = find_models(name, state, outcome.tracking_uri)
        assert found.name == f"mlflow:{outcome.mlflow_run_id}"
        assert load_file(found.path).keys() == load_file(outcome.folder / "model.safetensors").keys()
    (model,) = list_output_models(outcome)
    assert set(json.loads(client.get_logged_model(model).tags["ripieno.parents"])) == list_input_models(outcome)


def list_output_models(outcome: Outcome) -> set[str]:
    """Ids of the models that a run left."""
    outputs = MlflowClient(outcome.tracking_uri).get_run(outcome.mlflow_run_id).outputs
    assert outputs is not None
    return {model.model_id for model in outputs.model_outputs}


def list_input_models(outcome: Outcome) -> set[str]:
    """Ids of the models that a run began with."""
    return {
        model.model_id
        for model in MlflowClient(outcome.tracking_uri).get_run(outcome.mlflow_run_id).inputs.model_inputs
    }


def get_datasets(outcome: Outcome) -> dict[str, tuple[str, str, str]]:
    """Return each logged dataset's name, digest and source, by its purpose."""
    inputs = MlflowClient(outcome.tracking_uri).get_run(outcome.mlflow_run_id).inputs.dataset_inputs
    return {
        get_tags(used)["mlflow.data.context"]: (used.dataset.name, used.dataset.digest, used.dataset.source)
        for used in inputs
    }


def get_tags(used: DatasetInput) -> dict[str, str]:
    return {tag.key: tag.value for tag in used.tags}


def test_each_verb_logs_its_datasets_and_equal_data_have_equal_digests(state: Path, parents: list[Outcome]) -> None:
    outcome = run(state, "federated", federate={"workers": 2, "clients": 3, "rounds": 1, "registered_as": "averaged"})
    assert dict(outcome.rows)["registered"] == "models:/averaged/latest"
    assert len(MlflowClient(outcome.tracking_uri).search_model_versions("name = 'averaged'")) == 1
    inputs = MlflowClient(outcome.tracking_uri).get_run(outcome.mlflow_run_id).inputs.dataset_inputs
    assert {get_tags(used).get("ripieno.partition") for used in inputs} == {"iid (minimum 1)", None}
    federated = get_datasets(outcome)
    assert federated == get_datasets(parents[0])
    assert federated.keys() == {"training", "validation", "test"}
    assert len({digest for _, digest, _ in federated.values()}) == 3
    name, digest, source = federated["test"]
    assert (name, TASK in source) == ("Digits.test", True)
    assert digest == compute_digest(list(Digits().data(Split.TEST)))  # type: ignore[call-overload]


def compute_digest(samples: list[tuple[torch.Tensor, torch.Tensor]]) -> str:
    """Return the digest of the sample count and of all samples, in batches of 256."""
    count, data = len(samples), b""
    for first in range(0, count, 256):
        columns = map(torch.stack, zip(*samples[first : first + 256], strict=True))
        data += b"[%b]" % b"".join(f"{x.dtype}{list(x.shape)}".encode() + x.numpy().tobytes() for x in columns)
    return hashlib.sha256(str(count).encode() + data).hexdigest()[:32]


def test_lineage_links_a_search_to_its_start_and_a_merge_to_the_search(state: Path, parents: list[Outcome]) -> None:
    searched = run(
        state,
        "searched",
        search={
            "workers": 2,
            "start": "run:parent-0",
            "space": {"optimizer.lr": {"log": [0.01, 0.1]}},
            "optimizer": {"name": "sgd", "lr": 0.1},
            "method": {"random": {}},
            "trials": 2,
            "epochs": 0.1,
            "keep": 2,
            "confirm": None,
            "registered_as": "found",
        },
    )
    client = MlflowClient(searched.tracking_uri)
    assert [version.run_id for version in client.search_model_versions("name = 'found'")] == [searched.mlflow_run_id]
    nested = client.search_runs(
        [client.get_run(searched.mlflow_run_id).info.experiment_id],
        f"tags.mlflow.parentRunId = '{searched.mlflow_run_id}'",
    )
    trials = {model.model_id for trial in nested for model in trial.outputs.model_outputs}
    assert len(trials) == 2
    assert list_input_models(searched) == trials | list_output_models(parents[0])
    merged = run(state, "of-trials", merge={"workers": 2, "sources": ["search:searched/top:2"], "method": "uniform"})
    assert list_input_models(merged) == trials


def test_mlflow_loads_an_ensemble_as_one_module(state: Path, parents: list[Outcome]) -> None:
    sources = ["run:parent-0", "run:parent-1"]
    outcome = run(state, "ensemble", merge={"workers": 2, "sources": sources, "method": "ensemble"})
    client = MlflowClient(outcome.tracking_uri)
    mlflow.set_tracking_uri(outcome.tracking_uri)
    outputs = client.get_run(outcome.mlflow_run_id).outputs
    assert outputs is not None
    module = mlflow.pytorch.load_model(f"models:/{outputs.model_outputs[0].model_id}")
    features, targets = zip(*Digits().data(Split.TEST), strict=True)  # type: ignore[call-overload]
    right = module(torch.stack(features)).argmax(1) == torch.stack(targets)
    assert float(right.double().mean()) == pytest.approx(outcome.metrics["test_accuracy"])


def test_a_run_missing_from_mlflow_is_reported_with_mlflows_message(state: Path, parents: list[Outcome]) -> None:
    with pytest.raises(SourceMissing, match=r"from MLflow: .*abc"):
        find_models("mlflow:abc", state, parents[0].tracking_uri)

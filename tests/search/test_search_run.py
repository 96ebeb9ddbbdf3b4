"""Whole searches on the digits, on the virtual pool with faults: their files and their replay."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pyarrow as pa
import pytest
from safetensors.torch import load_file

from ripieno.orchestrator.engine.spaces.trial_score import compute_pareto_front
from ripieno.orchestrator.engine.storage.run_folder import RunFolder
from ripieno.orchestrator.engine.tensor_store.in_process_store import MemoryValues
from ripieno.orchestrator.engine.worker_pools.simulated_pool import Faults
from ripieno.orchestrator.records.stored_run_reader import read_run
from ripieno.orchestrator.records.summary.run_outcome_types import Outcome
from ripieno.orchestrator.runs.lifecycle.checkpoint_writing import ModelWriter
from ripieno.orchestrator.runs.lifecycle.recovery_and_export_executor import DirectExecutor
from ripieno.orchestrator.runs.lifecycle.run_lifecycle import resume, start
from ripieno.orchestrator.runs.replay.journal_replay import ReplayCheck
from ripieno.orchestrator.runs.replay.weight_verification import replay
from ripieno.orchestrator.runs.state_machine_factory import build_core
from ripieno.orchestrator.runs.verb_registry import FinishedRun, get_verb
from ripieno.orchestrator.runtime.models.model_reference_resolution import SourceMissing, find_models
from ripieno.orchestrator.runtime.workers.in_process_task_loading import LocalTask
from ripieno.orchestrator.spec import Spec
from ripieno.trainers import Split
from ripieno.trainers.weights.model_description import read_model_arguments
from tests.support.digits_runs import StopAfter, make_virtual_opener
from tests.support.digits_task import Digits
from tests.support.model_files import load_model_tensors
from tests.support.soak_marks import soak_only

pytestmark = pytest.mark.integration


FAULTS = Faults(crash=0.02, back_s=1.5, lost=0.002, lost_after_s=4.0, duplicate=0.1, slow=0.1)
NUMBERS = {"optimizer.lr": {"log": [0.01, 1.0]}, "batch_size": {"int": [32, 128]}}
WHOLE = {**NUMBERS, "model.width": {"choice": [4, 16, 64]}, "optimizer.name": {"choice": ["sgd", "adamw"]}}


def search_spec(state: Path, method: Any = "asha", **search: Any) -> Spec:
    """Nine trials of the digits on four workers, untracked."""
    return Spec.model_validate(
        {
            "task": "tests.support.digits_task:Digits",
            "search": {
                "workers": 4,
                "method": method,
                "space": NUMBERS if method == "pbt" else WHOLE,
                "trials": 9,
                "epochs": 1.0,
                "confirm": {"top": 2, "seeds": 2},
                "keep": 3,
                **search,
            },
            "state": str(state),
            "tracking": {"enabled": False},
        }
    )


def test_a_search_with_faults_equals_its_replay(tmp_path: Path, method: str) -> None:
    outcome = start(search_spec(tmp_path, method), open_pool=make_virtual_opener(FAULTS))
    again = replay(outcome.folder)
    assert outcome.outcome == "done"
    assert again.same
    assert again.weights_sha256 == outcome.weights_sha256 != ""
    assert outcome.metrics["test_accuracy"] > 0.6


@pytest.fixture(params=["asha", "pbt", *soak_only("random", "successive_halving", "tpe")])
def method(request: pytest.FixtureRequest) -> str:
    return str(request.param)


@pytest.fixture(scope="module")
def done(tmp_path_factory: pytest.TempPathFactory) -> Outcome:
    return start(search_spec(tmp_path_factory.mktemp("search")), open_pool=make_virtual_opener(FAULTS))


def accuracy(file: Path, split: Split) -> float:
    """Return a model file's accuracy, computed with plain PyTorch."""
    model = Digits().model(**read_model_arguments(file))
    model.load_state_dict(load_file(file))
    x, y = Digits().data(split).tensors  # type: ignore[attr-defined]
    return float((model(x).argmax(1) == y).double().mean())


def test_the_model_has_its_trials_architecture_and_the_reported_accuracy(done: Outcome) -> None:
    assert done.model_file is not None
    assert accuracy(done.model_file, Split.TEST) == pytest.approx(done.metrics["test_accuracy"])


def test_every_trial_is_a_row_of_the_table_with_its_settings_and_its_curve(done: Outcome) -> None:
    with pa.OSFile(str(RunFolder(done.folder).results / "trials.arrow")) as file:
        rows = pa.ipc.open_file(file).read_all().to_pylist()
    assert [row["trial"] for row in rows] == list(range(9))
    assert sorted(row["rank"] for row in rows if row["rank"] is not None) == [1, 2, 3]
    for row in rows:
        assert row["config.model.width"] in (4, 16, 64)
        assert row["config.optimizer.name"] in ("sgd", "adamw")
        assert 32 <= row["config.batch_size"] <= 128
        assert row["points"][-1]["epochs"] == pytest.approx(row["epochs"])
        assert max(point["value"] for point in row["points"]) >= row["value"]
    ranked = sorted((row for row in rows if row["rank"]), key=lambda row: row["rank"])
    assert [row["value"] for row in ranked] == sorted((row["value"] for row in rows), reverse=True)[:3]


def test_the_best_trials_saved_models_score_as_in_the_table(done: Outcome) -> None:
    folder = RunFolder(done.folder)
    files = sorted((folder.path / "models").iterdir())
    with pa.OSFile(str(folder.results / "trials.arrow")) as file:
        rows = {row["rank"]: row for row in pa.ipc.open_file(file).read_all().to_pylist()}
    assert [file.name for file in files] == [
        f"{rank:02d}-trial-{rows[rank]['trial']}.safetensors" for rank in (1, 2, 3)
    ]
    for rank, model in enumerate(files, start=1):
        assert accuracy(model, Split.VALIDATION) == pytest.approx(rows[rank]["value"])


@pytest.mark.parametrize("share", [0, 0.5])
def test_trials_stored_as_residuals_load_as_the_original_models(tmp_path: Path, share: float) -> None:
    search: dict[str, Any] = {"space": NUMBERS, "trials": 3, "confirm": None, "model": {"width": 64}}
    whole, small = (
        start(search_spec(tmp_path, "random", residuals=residuals, **search), open_pool=make_virtual_opener())
        for residuals in (None, {"share": share})
    )
    expected, found = (find_models(f"search:{outcome.run}", tmp_path) for outcome in (whole, small))
    assert [model.path.is_dir() for model in found] == [False, True, True]
    assert dict(small.rows)["kept"].startswith("3 trials in ")
    for one, other in zip(expected, found, strict=True):
        assert (other.arguments, other.task) == (one.arguments, one.task)
        best, before, after = (load_model_tensors(model.path)["0.weight"] for model in (found[0], one, other))
        assert (after - before).norm() <= (0.05 if share else 0) * (best - before).norm()
    (found[2].path / "residual.safetensors").write_bytes((found[1].path / "residual.safetensors").read_bytes())
    with pytest.raises(SourceMissing, match="SHA-256"):
        find_models(f"search:{small.run}", tmp_path)
    assert resume(small.folder, open_pool=make_virtual_opener()).outcome == "done"
    assert find_models(f"search:{small.run}", tmp_path) == found


@pytest.mark.parametrize(("space", "share"), [({"model.width": {"choice": [4, 8]}}, 0), (NUMBERS, 0.001)])
def test_a_trial_without_a_possible_residual_is_stored_whole(tmp_path: Path, space: Any, share: float) -> None:
    spec = search_spec(tmp_path, "random", space=space, trials=2, confirm=None, residuals={"share": share})
    outcome = start(spec, open_pool=make_virtual_opener())
    assert [file.suffix for file in RunFolder(outcome.folder).models.iterdir()] == [".safetensors"] * 2
    assert "search.residuals.share" in dict(outcome.rows)["kept"]


def test_a_plot_is_written(done: Outcome) -> None:
    image = (RunFolder(done.folder).results / "trials.png").read_bytes()
    assert image.startswith(b"\x89PNG")


def test_the_summary_has_result_rows(done: Outcome) -> None:
    rows = dict(done.rows)
    assert rows["trials"].startswith("9: ")
    assert "mean of 2 runs from scratch" in rows["chosen"]
    assert "optimizer.lr" in rows[""]


def test_a_stopped_search_resumes_and_equals_its_replay(tmp_path: Path) -> None:
    stop = StopAfter(12)
    stopped = start(search_spec(tmp_path), open_pool=make_virtual_opener(), observers=[stop], stop=stop)
    assert stopped.outcome == "interrupted"
    done = resume(stopped.folder, open_pool=make_virtual_opener())
    assert done.outcome == "done"
    assert replay(done.folder).weights_sha256 == done.weights_sha256


def test_equal_specs_and_seeds_give_equal_searches_and_another_seed_another(tmp_path: Path) -> None:
    spec = search_spec(tmp_path)
    one, other = (start(spec, open_pool=make_virtual_opener(FAULTS), name=name) for name in ("one", "other"))
    another = start(spec.model_copy(update={"seed": 1}), open_pool=make_virtual_opener(FAULTS), name="another")
    assert one.weights_sha256 == other.weights_sha256 != another.weights_sha256


def test_the_best_trials_are_nested_runs_with_settings_curves_and_models(done: Outcome) -> None:
    files, journal, _, spec = read_run(done.folder)
    core, values, local = build_core(spec), MemoryValues(), LocalTask(spec)
    comparison = ReplayCheck(core)
    comparison.run(journal.records())
    comparison.lineage.rebuild(set(core.strategy.list_live_refs()), values, local.execute(values))
    save_model = ModelWriter(DirectExecutor(spec, (), values)).save_model
    results = get_verb(spec).results(FinishedRun(files, spec, core.strategy, values, save_model, lambda: ()))
    assert [child.model.weights.name[:2] for child in results.children if child.model] == ["01", "02", "03"]
    for child in results.children:
        assert child.key == child.name.replace(" ", "-")
        assert float(child.params["optimizer.lr"]) > 0
        assert next(step for name, _, step in child.metrics if name == "epochs") == 1
        assert child.ended_s > child.started_s > 0
    assert json.loads(results.tags["ripieno.chosen"]).keys() >= WHOLE.keys()


def test_a_multi_objective_search_saves_its_pareto_front(tmp_path: Path) -> None:
    outcome = start(
        search_spec(tmp_path, "nsga2", objectives={"parameters": "min"}), open_pool=make_virtual_opener(FAULTS)
    )
    results = RunFolder(outcome.folder).results
    with pa.OSFile(str(results / "trials.arrow")) as file:
        rows = pa.ipc.open_file(file).read_all().to_pylist()
    scores = {row["trial"]: (row["value"], -row["objective.parameters"]) for row in rows if row["value"] is not None}
    for row in rows:
        assert row["objective.parameters"] in (None, *(75 * width + 10 for width in (4, 16, 64)))
    front = compute_pareto_front(scores).keys()
    assert {row["trial"] for row in rows if row["on_front"]} == front
    assert dict(outcome.rows)[f"Pareto front of {len(front)}"].startswith("trial ")
    assert (results / "front.png").read_bytes().startswith(b"\x89PNG")
    assert replay(outcome.folder).same

"""`ripieno.tune` runs scripts for Ray Tune. Trials run in a debug run unless noted."""

import json
import os
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest
import ray.tune
from ray.tune import schedulers, search

import ripieno
from ripieno import tune
from ripieno.errors import BadInput
from ripieno.orchestrator.runs.replay.weight_verification import replay
from ripieno.orchestrator.search.trials.tune_session import build_trainable
from tests.search.test_search_api import addresses  # noqa: F401
from tests.support import tune_script
from tests.support.ray_environment import make_ray_home

pytestmark = pytest.mark.integration


@pytest.mark.soak
@pytest.mark.parametrize(
    "names",
    [
        ["grid", "spaces", "with_optuna", "with_class", "median"],
        ["seeded_asha", "seeded_median", "with_ray"],
        ["with_hyperopt"],
        ["two_metrics"],
    ],
)
def test_a_script_with_one_changed_line_has_the_trials_and_results_of_tune(tmp_path, names):
    if "with_hyperopt" in names:
        pytest.importorskip("hyperopt")
    found = {}
    for library in ("ray", "ripieno"):
        folder = tmp_path / library
        folder.mkdir()
        source = Path(tune_script.__file__).read_text().replace("from ray import tune", f"from {library} import tune")
        (folder / "script.py").write_text(source)
        environment = {**os.environ, **make_ray_home(folder), "RAY_ADDRESS": "local"}
        subprocess.run([sys.executable, "script.py", *names], cwd=folder, env=environment, check=True)
        found[library] = [json.loads((folder / f"{name}.json").read_text()) for name in names]
    assert found["ripieno"] == found["ray"]


@pytest.mark.soak
def test_a_trial_uses_ray_data_on_the_private_ray_of_its_search(tmp_path):
    script = (
        "import ray; from ripieno import tune\n"
        "results = tune.Tuner(lambda config: {'value': ray.data.range(4).sum('id')}).fit()\n"
        "assert results[0].metrics['value'] == 6"
    )
    environment = {**os.environ, **make_ray_home(tmp_path), "RAY_ADDRESS": "local"}
    environment.pop("RAY_AUTH_MODE", None)
    subprocess.run([sys.executable, "-c", script], cwd=tmp_path, env=environment, check=True)


def test_pbt_copies_checkpoints_and_the_experiment_is_restored_and_replayed(monkeypatch, tmp_path):
    monkeypatch.setenv("RAY_CHDIR_TO_TRIAL_DIR", "0")  # the trials of a debug run share a process
    mutations = {"lr": lambda: 0.3}
    scheduler = schedulers.PopulationBasedTraining(
        "training_iteration", "loss", "min", perturbation_interval=3, hyperparam_mutations=mutations
    )
    results = tune.Tuner(
        tune.with_parameters(tune_script.descend, steps=20),
        param_space={"lr": tune.grid_search([0.3, 0.001])},
        tune_config=tune.TuneConfig(scheduler=scheduler, max_concurrent_trials=1),
        run_config=tune.RunConfig(name="pbt", storage_path=str(tmp_path), stop={"training_iteration": 9}),
    ).fit()
    for result in results:
        assert result.config["lr"] > 0.1
        assert (result.metrics["step"], result.metrics["phase"]) == (90, "train")
        assert json.loads(Path(result.checkpoint.path, "state").read_text()) == [9, result.metrics["loss"]]
    restored = tune.Tuner.restore(results.experiment_path).fit()
    assert [result.metrics for result in restored] == [result.metrics for result in results]
    assert replay(ripieno.runs(state=results.experiment_path)[0].folder).same


def test_an_objective_of_search_may_use_the_functions_and_grids_of_tune():
    space = {"lr": ray.tune.grid_search([0.1, 0.3, 0.2])}
    options = {"metric": "loss", "epochs": 9, "method": "successive_halving", "tracking": {"enabled": False}}

    def objective(config):
        done = 0
        if checkpoint := ripieno.get_checkpoint():
            with checkpoint.as_directory() as folder:
                done = int(Path(folder, "state").read_text())
        for step in range(done + 1, 10):
            folder = Path(ray.tune.get_context().get_trial_dir())
            (folder / "state").write_text(str(step))
            ray.tune.report({"loss": (1 - config["lr"]) ** step}, checkpoint=tune.Checkpoint.from_directory(folder))

    assert ripieno.search(objective, space, **options).best_value == pytest.approx(0.7**9)
    with pytest.raises(BadInput, match="grid_search"):
        ripieno.search(objective, {**space, "x": tune.uniform(0, 1)}, **options)


@pytest.mark.parametrize(
    ("options", "name"),
    [
        ({"scheduler": schedulers.ResourceChangingScheduler()}, "ResourceChangingScheduler"),
        ({"scheduler": schedulers.ASHAScheduler(metric="other")}, "other"),
        ({"search_alg": search.Searcher()}, "Searcher"),
        ({"callbacks": [print]}, "callbacks"),
        ({"log_to_file": 3}, "log_to_file"),
        ({"resources_per_trial": {"custom_resources": {"disk": 1}}}, "disk"),
        ({"resources_per_trial": lambda config: {"cpu": 1}}, "resources"),
        ({"export_formats": ["model"]}, "export_formats"),
        ({"num_samples": 0}, "num_samples"),
    ],
)
def test_what_has_no_equivalent_is_refused_by_name_before_the_start(options, name, tmp_path):
    with pytest.raises(BadInput, match=name):
        tune.run(lambda config: 0, metric="loss", mode="min", storage_path=str(tmp_path), **options)
    assert not list(tmp_path.iterdir())


@pytest.mark.soak
def test_the_mlflow_callback_chooses_the_store_and_its_runs_are_nested(monkeypatch, tmp_path):
    import mlflow
    from ray.air.integrations.mlflow import MLflowLoggerCallback

    monkeypatch.setenv("RAY_CHDIR_TO_TRIAL_DIR", "0")
    monkeypatch.setattr(mlflow.tracking.fluent, "_active_experiment_id", None)
    uri = f"sqlite:///{tmp_path}/team.db"
    callback = MLflowLoggerCallback(uri, experiment_name="team", tags={"owner": "vision"})
    try:
        tune.run(
            lambda config: config,
            config={"x": tune.grid_search([1, 2])},
            callbacks=[callback],
            storage_path=str(tmp_path),
        )
        runs = mlflow.search_runs(experiment_names=["team"], output_format="list")
    finally:
        mlflow.set_tracking_uri(None)
        os.environ.pop("MLFLOW_EXPERIMENT_ID", None)
    (parent,) = [run for run in runs if "mlflow.parentRunId" not in run.data.tags]
    nested = [run for run in runs if run.data.tags.get("mlflow.parentRunId") == parent.info.run_id]
    assert sorted(run.data.metrics["x"] for run in nested) == [1, 2]
    assert parent.data.tags["owner"] == "vision"


def test_a_class_has_its_trials_folder_as_its_logdir(tmp_path):
    class Steps(tune.Trainable):
        def step(self):
            return {"score": 1}

    names = dict.fromkeys(("trial_id", "trial_name", "trial_resources", "experiment_name"))
    trainable = build_trainable(Steps, {}, SimpleNamespace(trial_dir=str(tmp_path), **names))
    assert Path(trainable.logdir) == tmp_path
    assert trainable.train()["score"] == 1
    trainable.stop()

"""Experiments in the style of Tune's examples. `python tune_script.py NAME…` writes their results to NAME.json."""

import json
import sys
import tempfile
from pathlib import Path

import numpy as np
import optuna
import ray
from ray import tune
from ray.tune.schedulers import ASHAScheduler, HyperBandScheduler, MedianStoppingRule, PopulationBasedTraining
from ray.tune.search import BasicVariantGenerator, ConcurrencyLimiter
from ray.tune.search.hyperopt import HyperOptSearch
from ray.tune.search.optuna import OptunaSearch

STORAGE = str(Path("storage").absolute())


def descend(config, steps=9):
    weight = 1.0
    done = 0
    if checkpoint := tune.get_checkpoint():
        with checkpoint.as_directory() as folder:
            done, weight = json.loads(Path(folder, "state").read_text())
    assert Path(tune.get_context().get_trial_dir()).is_dir()
    for step in range(done + 1, steps + 1):
        weight -= config["lr"] * weight
        with tempfile.TemporaryDirectory() as folder:
            Path(folder, "state").write_text(json.dumps([step, weight]))
            metrics = {"loss": weight, "step": 10 * step, "phase": "train", "extra": {"wave": step % 3}}
            tune.report(metrics, checkpoint=tune.Checkpoint.from_directory(folder))


def score(config):
    if config.get("layers") == (0,):
        raise KeyError("no layers")
    return {"loss": (config["lr"] - 0.3) ** 2 + config["model"]["width"] / 100}


class Descent(tune.Trainable):
    def setup(self, config, start):
        self.weight = start

    def step(self):
        self.weight -= self.config["lr"] * self.weight
        return {"loss": self.weight, "step": self.iteration}

    def save_checkpoint(self, checkpoint_dir):
        Path(checkpoint_dir, "state").write_text(json.dumps([self.iteration, self.weight]))

    def load_checkpoint(self, checkpoint_dir):
        self.weight = json.loads(Path(checkpoint_dir, "state").read_text())[1]


def fit(trainable, space, run=None, **settings):
    tune_config = tune.TuneConfig(**{"metric": "loss", "mode": "min", "reuse_actors": True, **settings})
    run_config = tune.RunConfig(storage_path=STORAGE, verbose=0, **run or {})
    return tune.Tuner(trainable, param_space=space, tune_config=tune_config, run_config=run_config).fit()


def grid():
    keep = tune.CheckpointConfig(num_to_keep=2, checkpoint_score_attribute="loss", checkpoint_score_order="min")
    trainable = tune.with_resources(tune.with_parameters(descend, steps=6), {"cpu": 1})
    run = {"name": "grid", "stop": {"training_iteration": 5, "extra/wave": 3}, "checkpoint_config": keep}
    return fit(trainable, {"lr": tune.grid_search([0.1, 0.3, 0.2])}, run, num_samples=2, reuse_actors=False)


def spaces():
    space = {
        "lr": tune.quniform(0.1, 0.9, 0.05),
        "layers": tune.grid_search([(0,), (4, 4), {"depth": tune.qrandint(2, 10, 2)}]),
        "model": {"width": tune.lograndint(1, 50), "sizes": [tune.qloguniform(0.01, 1, 0.01), tune.randn()]},
        "double": tune.sample_from(lambda spec: 2 * spec.config.lr),
        "kind": tune.choice([int, float]),
    }
    generator = BasicVariantGenerator(points_to_evaluate=[{"lr": 0.3, "layers": "none"}], random_state=1)
    return fit(score, space, num_samples=3, search_alg=generator)


def with_optuna():
    searcher = OptunaSearch(sampler=optuna.samplers.TPESampler(seed=2, n_startup_trials=4))
    space = {"lr": tune.uniform(0, 1), "model": {"width": tune.randint(1, 9), "name": "mlp"}}
    return fit(score, space, num_samples=8, search_alg=ConcurrencyLimiter(searcher, 1))


def with_class():
    run = {"stop": lambda trial_id, result: result["loss"] < 1}
    return fit(tune.with_parameters(Descent, start=2.0), {"lr": tune.grid_search([0.2, 0.4])}, run, reuse_actors=False)


def schedule(scheduler, **settings):
    space = {"lr": tune.grid_search([0.3, 0.2, 0.25, 0.1, 0.4, 0.05])}
    return fit(descend, space, scheduler=scheduler, max_concurrent_trials=1, **settings)


def asha():
    return schedule(ASHAScheduler(max_t=8, grace_period=2, reduction_factor=2))


def median():
    return schedule(MedianStoppingRule("training_iteration", grace_period=3, min_samples_required=2))


def two_metrics():
    analysis = tune.run(
        descend,
        config={"lr": tune.uniform(0, 1)},
        search_alg=OptunaSearch(
            metric="step", mode="max", sampler=optuna.samplers.TPESampler(seed=2, n_startup_trials=3)
        ),
        scheduler=ASHAScheduler(metric="loss", mode="min", grace_period=2),
        num_samples=6,
        max_concurrent_trials=1,
        keep_checkpoints_num=2,
        checkpoint_score_attr="min-step",
        reuse_actors=True,
        storage_path=STORAGE,
        verbose=0,
    )
    return tune.ResultGrid(tune.ExperimentAnalysis(analysis.experiment_path, default_metric="loss", default_mode="min"))


def cross(config):
    for step in range(1, 13):
        tune.report({"loss": config["lr"] + config["speed"] / step})


def search_crossing_curves(**settings):
    np.random.seed(0)
    space = {"lr": tune.uniform(0, 1), "speed": tune.loguniform(0.1, 5)}
    return fit(cross, space, num_samples=16, max_concurrent_trials=1, **settings)


def seeded_asha():
    return search_crossing_curves(scheduler=ASHAScheduler(max_t=10, reduction_factor=2, brackets=2))


def seeded_median():
    return search_crossing_curves(scheduler=MedianStoppingRule("training_iteration", grace_period=2))


def with_hyperopt():
    searcher = HyperOptSearch(n_initial_points=4, random_state_seed=1)
    return search_crossing_curves(search_alg=searcher, scheduler=ASHAScheduler(max_t=10))


def with_ray():
    def add(config, reference):
        return {"loss": config["lr"] + reference + ray.get(captured), "step": ray.cluster_resources()["mark"]}

    ray.shutdown()
    ray.init(num_cpus=1, resources={"mark": 7}, include_dashboard=False)
    captured = ray.put(10)
    return fit(tune.with_parameters(add, reference=ray.put(100)), {"lr": tune.grid_search([1, 2])})


def hyperband():
    return fit(descend, {"lr": tune.grid_search([0.3, 0.2, 0.1, 0.4])}, scheduler=HyperBandScheduler(max_t=9))


def pbt():
    mutations = {"lr": lambda: np.random.uniform(0.01, 0.5), "momentum": [0.8, 0.9]}
    scheduler = PopulationBasedTraining("training_iteration", perturbation_interval=3, hyperparam_mutations=mutations)
    return fit(descend, {"lr": tune.grid_search([0.001, 0.002, 0.3])}, scheduler=scheduler)


def describe(result):
    def read(checkpoint):
        return checkpoint and json.loads(Path(checkpoint.path, "state").read_text())

    metrics = result.metrics or {}
    return {
        "config": repr(result.config) if not result.error else None,
        "metrics": {name: metrics.get(name) for name in ("loss", "step", "phase", "extra", "training_iteration")},
        "failed": isinstance(result.error, KeyError),
        "curve": result.metrics_dataframe["loss"].round(12).tolist() if "loss" in metrics else [],
        "checkpoint": read(result.checkpoint),
        "kept": [read(checkpoint) for checkpoint, _ in result.best_checkpoints],
    }


def summarize(results):
    return {
        "trials": [describe(result) for result in results],
        "best": describe(results.get_best_result()),
        "frame": results.get_dataframe()[["config/lr", "loss"]].round(12).values.tolist(),
    }


if __name__ == "__main__":
    for name in sys.argv[1:]:
        Path(f"{name}.json").write_text(json.dumps(summarize(globals()[name]())))

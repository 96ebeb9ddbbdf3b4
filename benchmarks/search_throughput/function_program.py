"""One search over a no-op objective: `python function_program.py SYSTEM METHOD TRIALS` writes metrics.json.

With random search, a trial returns one value. With ASHA, it reports up to nine, and is compared at steps 1 and 3.
"""

from __future__ import annotations

import json
import sys
import time
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

WORKERS, STEPS, ETA = 4, 9, 3


def compute_score(config: Mapping[str, float], step: int) -> float:
    return config["momentum"] - config["lr"] / step


def search_with_ripieno(steps: int, trials: int, *, reuse: bool) -> dict[str, float]:
    import ripieno

    def objective(config: Mapping[str, float]) -> float:
        for step in range(1, steps + 1) if steps > 1 else ():
            ripieno.report(compute_score(config, step), step)
        return compute_score(config, steps)

    space = {"lr": {"log": [0.001, 1.0]}, "momentum": {"float": [0.0, 0.9]}}
    method = "asha" if steps > 1 else "random"
    result = ripieno.search(
        objective, space, mode="max", method=method, epochs=steps, trials=trials, workers=WORKERS, reuse_processes=reuse
    )
    assert result.outcome.mlflow_run_id, result.outcome
    assert set(result.trials["status"].to_pylist()) <= {"done", "stopped"}
    ends_s, third = sorted(result.trials["ended_s"].to_pylist()), trials // 3
    return {
        "trials/s": trials / (ends_s[-1] - result.trials["began_s"][0].as_py()),
        "steps per trial": max(1.0, sum(result.trials["epochs"].to_pylist()) / trials),
        "last / first third": (ends_s[-1] - ends_s[-1 - third]) / (ends_s[third] - ends_s[0]),
    }


def search_with_tune(steps: int, trials: int, *, function: bool, reuse: bool) -> dict[str, float]:
    import ray
    from ray import tune

    def objective(config: Mapping[str, float]) -> None:
        for step in range(1, steps + 1):
            tune.report({"score": compute_score(config, step)})

    methods: dict[str, Callable[..., Any]] = {
        "reset_config": lambda self, new_config: True,
        "step": lambda self: {
            "score": compute_score(self.config, self.iteration + 1),
            "done": self.iteration + 1 == steps,
        },
        "save_checkpoint": lambda self, checkpoint_dir: None,
        "load_checkpoint": lambda self, checkpoint: None,
    }
    times_s: list[float] = []
    hooks = dict.fromkeys(("on_trial_start", "on_trial_complete"), lambda *_, **__: times_s.append(time.monotonic()))
    ray.init(address="local", num_cpus=WORKERS, include_dashboard=False, log_to_driver=False)
    asha = tune.schedulers.ASHAScheduler(max_t=steps, grace_period=1, reduction_factor=ETA) if steps > 1 else None
    results = tune.Tuner(
        objective if function else type("Objective", (tune.Trainable,), methods),
        param_space={"lr": tune.loguniform(0.001, 1.0), "momentum": tune.uniform(0.0, 0.9)},
        tune_config=tune.TuneConfig(num_samples=trials, metric="score", mode="max", reuse_actors=reuse, scheduler=asha),
        run_config=tune.RunConfig(
            storage_path=str(Path.cwd()), callbacks=[type("Clock", (tune.Callback,), hooks)()], verbose=0
        ),
    ).fit()
    assert not results.errors, results.errors
    reported = sum(result.metrics["training_iteration"] for result in results)
    ray.shutdown()
    return {"trials/s": trials / (times_s[-1] - times_s[0]), "steps per trial": reported / trials}


def search_with_optuna(steps: int, trials: int) -> dict[str, float]:
    import optuna

    def objective(trial: optuna.Trial) -> float:
        config = {
            "lr": trial.suggest_float("lr", 0.001, 1.0, log=True),
            "momentum": trial.suggest_float("momentum", 0, 0.9),
        }
        for step in range(1, steps + 1) if steps > 1 else ():
            trial.report(compute_score(config, step), step)
            if step < steps and trial.should_prune():
                raise optuna.TrialPruned
        return compute_score(config, steps)

    optuna.logging.set_verbosity(optuna.logging.ERROR)
    study = optuna.create_study(
        direction="maximize",
        sampler=optuna.samplers.RandomSampler(seed=0),
        pruner=optuna.pruners.SuccessiveHalvingPruner(min_resource=1, reduction_factor=ETA),
        storage="sqlite:///optuna.db",
    )
    started_s = time.monotonic()
    study.optimize(objective, n_trials=trials)
    rate = trials / (time.monotonic() - started_s)
    return {"trials/s": rate, "steps per trial": sum(trial.last_step or 1 for trial in study.trials) / trials}


def main(system: str, method: str, trials: int) -> dict[str, float]:
    steps = STEPS if method == "asha" else 1
    if system.startswith("Ray Tune"):
        return search_with_tune(steps, trials, function="class" not in system, reuse="reuse" in system)
    if system.startswith("Ripieno"):
        return search_with_ripieno(steps, trials, reuse="reuse" in system)
    return search_with_optuna(steps, trials)


if __name__ == "__main__":
    Path("metrics.json").write_text(json.dumps(main(sys.argv[1], sys.argv[2], int(sys.argv[3]))), encoding="utf-8")

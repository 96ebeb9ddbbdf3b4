"""A baseline's search with no-op trials: `python baseline_program.py PEER SAMPLER TRIALS FOLDER` prints its seconds.

PEER is ray_tune (four CPUs, reused actors), optuna_memory or optuna_sqlite (in this process). The time runs from the
start of the first trial to the end of the last.
"""

from __future__ import annotations

import sys
import time
from pathlib import Path

WORKERS = 4


def time_ray_tune(trials: int, folder: Path) -> float:
    import ray
    from ray import tune

    at_s: list[float] = []  # start and end times of trials
    nothing = {
        "reset_config": lambda self, new_config: True,
        "step": lambda self: {"accuracy": self.config["lr"], "done": True},
        "save_checkpoint": lambda self, checkpoint_dir: None,
        "load_checkpoint": lambda self, checkpoint: None,
    }
    noted = dict.fromkeys(
        ("on_trial_start", "on_trial_complete"), lambda self, *_, **__: at_s.append(time.perf_counter())
    )
    ray.init(num_cpus=WORKERS, include_dashboard=False, log_to_driver=False)
    space = {"lr": tune.loguniform(0.001, 1.0), "momentum": tune.uniform(0.0, 0.9)}
    settings = tune.TuneConfig(num_samples=trials, metric="accuracy", mode="max", reuse_actors=True)
    clock = type("Clock", (tune.Callback,), noted)()
    run = tune.RunConfig(storage_path=str(folder), callbacks=[clock], verbose=0)
    tune.Tuner(
        type("Nothing", (tune.Trainable,), nothing), param_space=space, tune_config=settings, run_config=run
    ).fit()
    ray.shutdown()
    return at_s[-1] - at_s[0]


def time_optuna(sampler: str, trials: int, storage: str | None) -> float:
    import optuna

    def nothing(trial: optuna.Trial) -> float:
        trial.suggest_float("momentum", 0.0, 0.9)
        return trial.suggest_float("lr", 0.001, 1.0, log=True)

    optuna.logging.set_verbosity(optuna.logging.ERROR)
    samplers = {"random": optuna.samplers.RandomSampler, "tpe": optuna.samplers.TPESampler}
    study = optuna.create_study(direction="maximize", sampler=samplers[sampler](seed=0), storage=storage)
    started_s = time.perf_counter()
    study.optimize(nothing, n_trials=trials)
    return time.perf_counter() - started_s


def main(peer: str, sampler: str, trials: int, folder: Path) -> float:
    if peer == "ray_tune":
        return time_ray_tune(trials, folder)
    return time_optuna(sampler, trials, f"sqlite:///{folder}/optuna.db" if peer == "optuna_sqlite" else None)


if __name__ == "__main__":
    print("seconds", main(sys.argv[1], sys.argv[2], int(sys.argv[3]), Path(sys.argv[4])))

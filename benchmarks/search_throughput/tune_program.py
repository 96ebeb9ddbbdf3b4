"""One Tune script on either system: `python tune_program.py LIBRARY TRIALS SECONDS` writes metrics.json."""

from __future__ import annotations

import json
import sys
import time
from collections.abc import Mapping
from importlib import import_module
from pathlib import Path
from resource import RUSAGE_SELF, getrusage

WORKERS = 4


def main(library: str, trials: int, trial_s: float) -> dict[str, float]:
    tune = import_module(f"{library}.tune")

    def objective(config: Mapping[str, float]) -> None:
        began_s = time.time()
        time.sleep(trial_s)
        tune.report({"score": config["momentum"] - config["lr"], "began_s": began_s, "ended_s": time.time()})

    import_module("ray").init(address="local", num_cpus=WORKERS, include_dashboard=False, log_to_driver=False)
    results = tune.Tuner(
        objective,
        param_space={"lr": tune.loguniform(0.001, 1.0), "momentum": tune.uniform(0.0, 0.9)},
        tune_config=tune.TuneConfig(num_samples=trials, metric="score", mode="max", reuse_actors=True),
        run_config=tune.RunConfig(storage_path=str(Path.cwd()), verbose=0),
    ).fit()
    assert (len(results), results.errors) == (trials, [])
    first_s = min(result.metrics["began_s"] for result in results)
    last_s = max(result.metrics["ended_s"] for result in results)
    return {"trials/s": trials / (last_s - first_s), "peak, MiB": getrusage(RUSAGE_SELF).ru_maxrss / 1024}


if __name__ == "__main__":
    metrics = main(sys.argv[1], int(sys.argv[2]), float(sys.argv[3]))
    Path("metrics.json").write_text(json.dumps(metrics), encoding="utf-8")

"""Stock Ray Tune with a GPU for each trial."""

import tempfile

from gpu_use import note_gpus
from ray import tune


def objective(config):
    with note_gpus():
        return {"loss": (config["x"] - 2) ** 2}


with tempfile.TemporaryDirectory() as folder:
    tuner = tune.Tuner(
        tune.with_resources(objective, {"gpu": 1}),
        param_space={"x": tune.grid_search([1, 2, 4])},
        run_config=tune.RunConfig(storage_path=folder, verbose=0),
    )
    print("result:", sorted((result.config["x"], result.metrics["loss"]) for result in tuner.fit()))

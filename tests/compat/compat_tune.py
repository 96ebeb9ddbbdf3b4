"""The stored experiments of `ripieno.tune`. While the file `pace` exists, the third trial waits after two steps."""

import json
import time
from pathlib import Path
from tempfile import TemporaryDirectory

from ripieno import tune

RATES = [0.1, 0.2, 0.4, 0.3]
STEPS = 4


def descend(config: dict) -> None:
    state = {"step": 0, "weight": 1.0}
    if checkpoint := tune.get_checkpoint():
        with checkpoint.as_directory() as folder:
            state = json.loads(Path(folder, "state.json").read_text())
    while state["step"] < STEPS:
        while config["lr"] == RATES[2] and state["step"] == 2 and Path(config["project"], "pace").exists():
            Path(config["project"], "reached").touch()
            time.sleep(0.1)
        state["step"] += 1
        state["weight"] *= 1 - config["lr"]
        with TemporaryDirectory() as folder:
            Path(folder, "state.json").write_text(json.dumps(state))
            tune.report({"loss": state["weight"]}, checkpoint=tune.Checkpoint.from_directory(folder))


def fit(name: str) -> None:
    tune.Tuner(
        descend,
        param_space={"lr": tune.grid_search(RATES), "unused": tune.uniform(0, 1), "project": str(Path.cwd())},
        tune_config=tune.TuneConfig(metric="loss", mode="min", max_concurrent_trials=1),
        run_config=tune.RunConfig(name=name, storage_path=str(Path("tune").absolute())),
    ).fit()
